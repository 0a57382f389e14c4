"""Certificates for the nodes and clients of tests."""

from __future__ import annotations

import ssl
import time
from contextlib import suppress
from unittest.mock import Mock

from raftkv.config import Settings
from raftkv.server.tls import NodeTls

DOMAIN = Settings().tls_peer_domain


def node_files(authority, node_id="n1", hosts=None, **more):
    """Issue a node certificate and return the settings that point to it."""
    certificate, key = authority.issue(node_id, hosts or ["127.0.0.1", f"{node_id}.{DOMAIN}"], **more)
    return {"tls_cert_file": certificate, "tls_key_file": key, "tls_ca_cert_file": authority.file}


def load_node_tls(log=None, **settings):
    return NodeTls(Settings(**settings), log or Mock(), time.monotonic)


def node_tls(authority, node_id="n1", log=None, **settings):
    return load_node_tls(log, node_id=node_id, **node_files(authority, node_id) | settings)


def client_context(authority, own=None):
    context = ssl.create_default_context(cafile=authority.file)
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # the default since Python 3.13
    if own:
        context.load_cert_chain(*own)
    return context


class MemoryTlsClient:
    """The client side of an in-memory TLS connection, so that a test controls when each byte is delivered."""

    def __init__(self, context, exchange):
        """``exchange`` sends bytes and returns the response. The handshake's last flight is sent with the
        first data.
        """
        self._in, self._out = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._ssl = context.wrap_bio(self._in, self._out, server_hostname="127.0.0.1")
        while True:
            try:
                self._ssl.do_handshake()
                return
            except ssl.SSLWantReadError:
                assert self._in.write(exchange(self._out.read())), "the other side has closed"

    def encrypt(self, data, *, last=False):
        self._ssl.write(data)
        if last:
            with suppress(ssl.SSLWantReadError):
                self._ssl.unwrap()
        return self._out.read()

    def decrypt(self, data):
        self._in.write(data)
        plain = b""
        with suppress(ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            while more := self._ssl.read(1 << 14):
                plain += more
        return plain
