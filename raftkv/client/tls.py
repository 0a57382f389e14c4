"""The client's TLS options, named as in redis-py."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ssl import CERT_NONE, CERT_OPTIONAL, CERT_REQUIRED, PROTOCOL_TLS_CLIENT, VERIFY_X509_PARTIAL_CHAIN, SSLContext
from typing import Final, TypeAlias, TypedDict

from raftkv.client.errors import ResponseError, TlsError
from raftkv.errors import ConfigError
from raftkv.tls.errors import PLAIN_CODE
from raftkv.tls.files import Pem, load_identity, trust

File: TypeAlias = str | os.PathLike[str] | None
_VERIFIES: Final[dict[object, bool]] = {
    **dict.fromkeys(("required", "optional", CERT_REQUIRED, CERT_OPTIONAL), True),
    **dict.fromkeys(("none", CERT_NONE, None), False),
}


class TlsArguments(TypedDict, total=False):
    """The TLS keyword arguments of a client, documented in :class:`TlsOptions`."""

    ssl: bool | SSLContext
    ssl_ca_certs: File
    ssl_ca_data: str | None
    ssl_certfile: File
    ssl_keyfile: File
    ssl_password: str | None
    ssl_cert_reqs: str | int | None
    ssl_check_hostname: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class TlsOptions:
    """The TLS part of :class:`raftkv.client.policy.Options`."""

    ssl: bool | SSLContext = False
    """True enables TLS with the other options. An SSLContext is used unchanged."""
    ssl_ca_certs: File = None
    """The file of CA certificates to trust. Without it or ``ssl_ca_data``, the system's are used."""
    ssl_ca_data: str | None = None
    """The CA certificates to trust, as PEM text."""
    ssl_certfile: File = None
    """The client certificate file, for mutual TLS."""
    ssl_keyfile: File = None
    """The private key file. Not needed if the key is in ``ssl_certfile``."""
    ssl_password: str | None = field(default=None, repr=False)
    """The password of the private key."""
    ssl_cert_reqs: str | int | None = "required"
    """``none`` disables verification of the server's certificate."""
    ssl_check_hostname: bool = True
    """Whether the server's certificate must name the host that the client connects to."""


def check_tls_required(address: str, greeting: Sequence[object]) -> None:
    """Raise TlsError if a node's handshake replies say that it requires TLS."""
    if greeting and isinstance(first := greeting[0], ResponseError) and first.code == PLAIN_CODE:
        raise TlsError(f"{address}: {first.message}")


class Contexts:
    """Provides the SSL context for new connections, and rebuilds it when the certificate files change."""

    def __init__(self, options: TlsOptions) -> None:
        """Load the files. Raises ValueError for inconsistent options, and ConfigError for unusable files."""
        if options.ssl is not True and (options.ssl_ca_certs or options.ssl_ca_data or options.ssl_certfile):
            raise ValueError("ssl: must be True when certificates are given, because they would be ignored")
        if options.ssl_keyfile and not options.ssl_certfile:
            raise ValueError("ssl_keyfile: needs ssl_certfile")
        if options.ssl_cert_reqs not in _VERIFIES:
            raise ValueError(f"ssl_cert_reqs: {options.ssl_cert_reqs!r} is not one of required, optional, none")
        self._options = options
        self._files = self._read()
        given = options.ssl
        self._context = given if isinstance(given, SSLContext) else self._make(*self._files) if given else None

    def current(self) -> SSLContext | None:
        """Return the current context, or None without TLS. While the files are invalid, return the last good one."""
        with suppress(ConfigError):
            if (files := self._read()) != self._files:
                self._context, self._files = self._make(*files), files
        return self._context

    def _read(self) -> list[Pem | None]:
        options = self._options
        paths = {"CA file": options.ssl_ca_certs, "certificate": options.ssl_certfile, "key": options.ssl_keyfile}
        return [Pem.read(name, path) if path else None for name, path in paths.items()]

    def _make(self, authorities: Pem | None, chain: Pem | None, key: Pem | None) -> SSLContext:
        options, context = self._options, SSLContext(PROTOCOL_TLS_CLIENT)
        verifies = _VERIFIES[options.ssl_cert_reqs]
        context.check_hostname = verifies and options.ssl_check_hostname
        context.verify_mode = CERT_REQUIRED if verifies else CERT_NONE
        context.verify_flags |= VERIFY_X509_PARTIAL_CHAIN
        inline = Pem("ssl_ca_data", options.ssl_ca_data.encode()) if options.ssl_ca_data else None
        trust(context, *filter(None, (authorities, inline)))
        if verifies and not (authorities or options.ssl_ca_data):
            context.load_default_certs()
        if chain:
            load_identity(context, chain, key or chain, options.ssl_password)
        return context
