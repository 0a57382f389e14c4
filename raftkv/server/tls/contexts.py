"""Builds SSL contexts from the files named in the settings. Any unusable file rejects the whole set with
ConfigError.
"""

from __future__ import annotations

import ssl
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Final, Literal, TypeAlias

from raftkv.config import Settings
from raftkv.errors import ConfigError
from raftkv.tls.errors import explain
from raftkv.tls.files import Pem, load_identity, trust
from raftkv.tls.names import member_name_error

Use: TypeAlias = Literal["clients", "grpc", "http", "peers", "dialling", "migrate"]
Files: TypeAlias = dict[str, Pem]
"""The PEM files, keyed by setting name."""

_OWN: Final = ("tls_cert_file", "tls_key_file", "tls_ca_cert_file")
_PEER: Final = ("tls_peer_cert_file", "tls_peer_key_file", "tls_peer_ca_cert_file")
_VERIFY_MODES: Final = {"no": ssl.CERT_NONE, "optional": ssl.CERT_OPTIONAL, "yes": ssl.CERT_REQUIRED}
_FLIGHTS: Final = 3
"""The maximum number of flights that each side sends in a handshake."""


@dataclass(frozen=True, slots=True)
class Contexts:
    """The SSL contexts built from one version of the TLS files."""

    files: Files
    by_use: dict[Use, ssl.SSLContext] = field(default_factory=dict)
    expiry: dict[str, datetime] = field(default_factory=dict)
    """The earliest certificate expiry in each file, keyed by setting name."""


def read_files(settings: Settings) -> Files:
    """Read the current contents of the configured TLS files."""
    return {name: Pem.read(name, path) for name in (*_OWN, *_PEER) if (path := getattr(settings, name)) is not None}


def make_contexts(settings: Settings, files: Files) -> Contexts:
    """Build an SSL context for each kind of connection that has TLS enabled: clients, gRPC, HTTP, MIGRATE and peers."""
    contexts = Contexts(files)
    contexts.expiry.update({name: _expiry(name, pem) for name, pem in files.items() if name.endswith("cert_file")})
    chain, key, authorities = map(files.get, _OWN)
    if settings.tls_clients != "no":
        contexts.by_use["clients"] = _context(
            chain, key, authorities, verify_mode=_VERIFY_MODES[settings.tls_auth_clients]
        )
        if settings.grpc_listen:  # a context of its own, because the HTTP API must not offer HTTP/2
            contexts.by_use["grpc"] = _context(
                chain, key, authorities, verify_mode=_VERIFY_MODES[settings.tls_auth_clients]
            )
            contexts.by_use["grpc"].set_alpn_protocols(["h2"])
    if settings.tls_http != "no":
        contexts.by_use["http"] = _context(chain, key, None, verify_mode=ssl.CERT_NONE)
    if settings.tls_migrate != "no":
        contexts.by_use["migrate"] = _context(chain, key, authorities)
        if authorities is None:
            contexts.by_use["migrate"].load_default_certs()
    if settings.tls_peers != "no":
        chain, key, authorities = (files.get(peer) or files[own] for peer, own in zip(_PEER, _OWN, strict=True))
        contexts.by_use["peers"] = _context(chain, key, authorities, verify_mode=ssl.CERT_REQUIRED)
        contexts.by_use["dialling"] = _context(chain, key, authorities)
        # A member is verified by its node id, not by the address dialled.
        contexts.by_use["dialling"].check_hostname = False
        if why := _self_handshake_error(settings, contexts):
            raise ConfigError(
                f"members that trust {authorities.origin} would reject the certificate in {chain.origin}: {why}"
            )
    return contexts


def _context(
    chain: Pem | None, key: Pem | None, authorities: Pem | None, verify_mode: ssl.VerifyMode | None = None
) -> ssl.SSLContext:
    """Build a server context with the given client verification mode, or a client context if ``verify_mode``
    is None.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if verify_mode is None else ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    # Allow trusting an intermediate CA without trusting its root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if verify_mode is not None:
        context.verify_mode = verify_mode
        context.num_tickets = 0  # a resumed session would skip certificate verification
    if chain is not None and key is not None:
        load_identity(context, chain, key)
    if authorities is not None:
        trust(context, authorities)
    return context


def _expiry(name: str, pem: Pem) -> datetime:
    from cryptography import x509

    try:
        found = x509.load_pem_x509_certificates(pem.certificates().encode())
    except (ValueError, x509.InvalidVersion) as error:
        raise ConfigError(f"{pem.origin} holds a damaged certificate: {error}") from None
    now = datetime.now(UTC)
    if name.endswith("ca_cert_file"):  # a bundle may contain expired CAs
        found = [item for item in found if item.not_valid_after_utc > now] or found
    elif (begin := found[0].not_valid_before_utc) > now:
        raise ConfigError(f"{pem.origin} is not valid before {begin}; check this machine's clock")
    if (end := found[0].not_valid_after_utc) <= now:
        raise ConfigError(f"{pem.origin} expired at {end}; renew it, or check this machine's clock")
    return min(item.not_valid_after_utc for item in found)


def _self_handshake_error(settings: Settings, contexts: Contexts) -> str:
    """Run a handshake with this node's own peer certificate, and return why it fails, or "" if it succeeds.

    Peer connections are long-lived, so without this check a bad certificate would show up only at the next reconnect.
    """
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    dialler = contexts.by_use["dialling"].wrap_bio(to_client, to_server)
    acceptor = contexts.by_use["peers"].wrap_bio(to_server, to_client, server_side=True)
    try:
        for side in (dialler, acceptor) * _FLIGHTS:
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    except ssl.SSLError as error:
        return explain(error)
    return member_name_error(acceptor.getpeercert(), settings.node_id, settings.tls_peer_domain)
