# ruff: noqa: INP001, T201 -- a program of the image, in no package: it prints
"""Asks the node of this container: ``probe.py /health``, or /ready. Exit code 0 when the answer is yes.

It prints what the node said.
"""

from __future__ import annotations

import os
import ssl
import sys
from http.client import HTTPConnection, HTTPException, HTTPSConnection

TIMEOUT_S = 4.0
"""Below the time that Docker gives a health check, so that the reason is seen."""


def connect(host: str, port: int) -> HTTPConnection:
    """With TLS if the node speaks it. Its certificate is for names outside of the container, and is not verified."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connection = HTTPSConnection(host, port, timeout=TIMEOUT_S, context=context)
    try:
        connection.connect()
    except (ssl.SSLError, ConnectionResetError):
        return HTTPConnection(host, port, timeout=TIMEOUT_S)
    return connection


def main(path: str) -> int:
    """The exit code."""
    host, _, port = os.environ["RAFTKV_HTTP_LISTEN"].rpartition(":")
    host = {"0.0.0.0": "127.0.0.1", "[::]": "::1"}.get(host, host.strip("[]"))  # noqa: S104 -- nothing listens here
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
