# ruff: noqa: INP001, T201 -- a standalone script in the image, which prints its result
"""Health check for this container's node: ``probe.py /health`` or ``probe.py /ready``.

Prints the response body, and exits with 0 if the status is 200.
"""

from __future__ import annotations

import os
import ssl
import sys
from http.client import HTTPConnection, HTTPException, HTTPSConnection

TIMEOUT_S = 4.0
"""Shorter than Docker's health check timeout, so that the reason for a failure is still printed."""


def connect(host: str, port: int) -> HTTPConnection:
    """Connect with TLS if the node uses it. The certificate is not verified, because it names external hosts."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
    try:
        connection.connect()
    except (ssl.SSLError, ConnectionResetError):
        return HTTPConnection(host, port, timeout=TIMEOUT_S)
    return connection


def main(path: str) -> int:
    """Request ``path`` and return the exit code."""
    host, _, port = os.environ["RAFTKV_HTTP_LISTEN"].rpartition(":")
    host = {"0.0.0.0": "127.0.0.1", "[::]": "::1"}.get(host, host.strip("[]"))  # noqa: S104 -- only a lookup key; nothing is bound
    try:
        connection = connect(host, int(port))
        connection.request("GET", path)
        answer = connection.getresponse()
        print(answer.read().decode("utf-8", "replace"))
    except (OSError, HTTPException) as error:
        print(f"no answer from {host}:{port}: {error}")
        return 1
    return 0 if answer.status == 200 else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
