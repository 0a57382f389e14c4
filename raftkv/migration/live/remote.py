"""Connections to a Redis server given by URL. redis-py parses the URL and authenticates."""

from __future__ import annotations

import copy
import socket
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import urlsplit

import redis
from redis.connection import parse_url

from raftkv.errors import RaftKVError
from raftkv.migration.file_source import parse_databases
from raftkv.tls.files import Pem, load_identity, trust

CONNECT_S: Final = 5.0
READ_TIMEOUT_S: Final = 60.0
"""Read timeout of a link, the same as for Redis's own replicas. A master pings every ten seconds."""
_PLAIN: Final = frozenset({"host", "port", "username", "password", "db"})
_TLS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_check_hostname")
_URL_HELP: Final = (
    "expected a Redis URL of the form redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], with special characters "
    f"percent-encoded; rediss:// uses TLS and accepts ?{'=...&'.join(_TLS)}=..."
)
_TRANSIENT_CODES: Final = ("NOMASTERLINK", "LOADING", "BUSY ", "TRYAGAIN")


class LinkError(RaftKVError):
    """A possibly transient failure: Redis is unreachable or not ready."""


class _TlsConnection(redis.Connection):
    """A redis-py connection with a prebuilt TLS context, so that PEM files are read as elsewhere in raftkv."""

    def __init__(self, context: ssl.SSLContext, **options: Any) -> None:
        super().__init__(**options)  # type: ignore[no-untyped-call]  # redis-py does not annotate it
        self._context = context

    def _connect(self) -> socket.socket:
        plain = super()._connect()  # type: ignore[no-untyped-call]  # redis-py does not annotate it
        return self._context.wrap_socket(plain, server_hostname=self.host)


def _tls_context(options: dict[str, Any]) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = options.get("ssl_check_hostname", True)
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    authorities, chain, key = (Pem.read(name, options[name]) if name in options else None for name in _TLS[:3])
    if authorities:
        trust(context, authorities)
    context.load_default_certs()  # last, so that the file's trust settings take precedence
    if chain:
        load_identity(context, chain, key or chain)
    return context


class Remote:
    """The address and credentials of a Redis server. Error messages never include the password.

    Raises ValueError for an invalid URL, and ConfigError for invalid TLS files.
    """

    def __init__(self, url: str, password: str = "") -> None:
        try:
            options: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]  # redis-py does not annotate it
        except ValueError:
            raise ValueError(_URL_HELP) from None
        tls = options.pop("connection_class", None) is redis.SSLConnection
        stray = urlsplit(url).fragment or (urlsplit(url).path.strip("/") and "db" not in options)
        if "host" not in options or stray or options.keys() - _PLAIN - set(_TLS if tls else ()):
            raise ValueError(_URL_HELP)
        self._database = options.pop("db", None)
        self._context = _tls_context(options) if tls else None
        self._options = {"password": password or None, **{name: options[name] for name in options.keys() & _PLAIN}}
        self.name = f"{options['host']}:{options.get('port', 6379)}"

    def sibling(self, ip: str, port: int, hostname: str = "") -> Remote:
        """Return another node of the same Redis Cluster, with the same credentials.

        With TLS the hostname is preferred to the IP address, because certificates carry hostnames.
        """
        host = hostname if hostname and self._context else ip
        other = copy.copy(self)
        other._options, other.name = {**self._options, "host": host, "port": port}, f"{host}:{port}"
        return other

    def databases(self, chosen: dict[int, int] | None) -> dict[int, int] | None:
        """Return the database mapping from ``--database`` or from the URL. Raises ValueError if both are given."""
        if self._database is None:
            return chosen
        if chosen is not None:
            raise ValueError("select databases either in the URL or with --database, not both")
        return parse_databases([str(self._database)])

    @contextmanager
    def connection(self) -> Iterator[Any]:
        """Yield an authenticated redis-py connection. Transient errors become LinkError, and others RaftKVError."""
        options = {
            **self._options,
            "protocol": 2,
            "socket_connect_timeout": CONNECT_S,
            "socket_timeout": READ_TIMEOUT_S,
        }
        plain: Any = redis.Connection
        connection = plain(**options) if self._context is None else _TlsConnection(self._context, **options)
        try:
            with self.errors():
                connection.connect()
                yield connection
        finally:
            connection.disconnect()

    @contextmanager
    def errors(self) -> Iterator[None]:
        """Translate redis-py exceptions in the same way as :meth:`connection`."""
        try:
            yield
        except redis.AuthenticationError as error:
            raise RaftKVError(
                f"Redis at {self.name} rejected the login ({error}): use redis://USER:PASSWORD@{self.name}, or "
                "--redis-pass"
            ) from None
        except redis.ResponseError as error:
            kind = LinkError if is_transient(str(error)) else RaftKVError
            raise kind(f"Redis at {self.name} replied: {error}") from None
        except redis.RedisError as error:
            raise LinkError(f"Redis at {self.name}: {error}") from None


def is_transient(error: str) -> bool:
    """Return whether an error reply means that the request should be retried later."""
    return error.startswith(_TRANSIENT_CODES)


def send_request(connection: Any, *args: str) -> Any:
    """Send one command and return its reply."""
    connection.send_command(*args)
    return connection.read_response()


def fetch_info(connection: Any) -> dict[str, str]:
    """Send INFO and return its fields."""
    lines = send_request(connection, "INFO").decode(errors="replace").splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)
