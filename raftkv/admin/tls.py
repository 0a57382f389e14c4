"""TLS configuration for the command line's connections to nodes.

The configuration lives in environment variables, which users may set directly and flags add to. It therefore applies to
every connection of a command, including those of its threads and child processes, without being passed around.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from raftkv.config import SETTINGS
from raftkv.errors import ConfigError
from raftkv.util.setting_types import YesNo

if TYPE_CHECKING:
    from ssl import SSLContext

PREFIX: Final = "RAFTKVCLI_"
"""Prefix of the client's variables. ``RAFTKV_`` is reserved for node settings."""
_FILES: Final = {"cacert": "ssl_ca_certs", "cert": "ssl_certfile", "key": "ssl_keyfile"}


def arguments() -> dict[str, Any]:
    """Return the TLS keyword arguments for raftkv's client or redis-py. Raises ConfigError.

    Configuring a certificate or key file turns TLS on.
    """
    found = {argument: path for name, argument in _FILES.items() if (path := os.environ.get(PREFIX + name.upper()))}
    if "ssl_keyfile" in found and "ssl_certfile" not in found:
        raise ConfigError("--key needs --cert")
    if _is_on("INSECURE"):
        found["ssl_cert_reqs"] = "none"
    return {"ssl": True, **found} if found or _is_on("TLS") else {}


def _is_on(name: str) -> bool:
    try:
        return YesNo().read(os.environ.get(PREFIX + name) or "no")
    except ValueError as error:
        raise ConfigError(f"{PREFIX}{name}: {error}") from None


def context() -> SSLContext | None:
    """Return the SSL context for client sockets, or None without TLS. Raises ConfigError."""
    if not (given := arguments()):
        return None
    from raftkv.client.tls import Contexts, TlsOptions

    return Contexts(TlsOptions(**given)).current()


@contextmanager
def override(**options: object) -> Iterator[None]:
    """Within the ``with`` block, apply the given TLS options to this command's connections. The keywords are named like
    the flags.
    """
    with _environment({PREFIX + name.upper(): str(value) for name, value in options.items()}):
        yield


@contextmanager
def local_authority(directory: Path) -> Iterator[None]:
    """Generate a CA and certificates in ``directory``. Nodes and clients started inside the ``with`` block use these
    certificates.
    """
    from raftkv.tls.authority import issue_local_certificates

    domain = SETTINGS["tls_peer_domain"].default
    settings = issue_local_certificates(directory, domain) | {"tls_peer_domain": domain}
    with (
        _environment({SETTINGS[name].env: value for name, value in settings.items()}),
        override(cacert=directory / "ca.crt", cert=directory / "client.crt", key=directory / "client.key"),
    ):
        yield


@contextmanager
def _environment(variables: Mapping[str, str]) -> Iterator[None]:
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)
