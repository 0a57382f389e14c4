"""A Redis server, named by a URL. redis-py reads the URL, speaks TLS and logs in."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final
from urllib.parse import urlsplit

import redis
from redis.connection import parse_url

from raftkv.errors import RaftKVError
from raftkv.offline.importing import parse_databases

CONNECT_S: Final = 5.0
SILENCE_S: Final = 60.0
"""A link is given up after so long without a byte, as by Redis' own replicas; a master pings every ten seconds."""
_PLAIN: Final = frozenset({"host", "port", "username", "password", "db"})
_TLS: Final = ("ssl_ca_certs", "ssl_certfile", "ssl_keyfile", "ssl_check_hostname")
_FORM: Final = (
    "a Redis is named redis://[[USER]:PASSWORD@]HOST[:PORT][/DATABASE], with special characters percent-encoded; "
    f"rediss:// is TLS, and takes ?{'=...&'.join(_TLS)}=..."
)
_NOT_NOW: Final = ("NOMASTERLINK", "LOADING", "BUSY ", "TRYAGAIN")


class LinkError(RaftKVError):
    """Redis cannot be reached, or is not ready; that may pass."""


class Remote:
    """Raises ValueError for a URL that is none. No message shows the password."""

    def __init__(self, url: str, password: str = "") -> None:
        try:
            options: dict[str, Any] = parse_url(url)  # type: ignore[no-untyped-call]  # redis-py does not annotate it
        except ValueError:
            raise ValueError(_FORM) from None
        self._kind = options.pop("connection_class", redis.Connection)
        tls = self._kind is redis.SSLConnection
        stray = urlsplit(url).fragment or (urlsplit(url).path.strip("/") and "db" not in options)
        if "host" not in options or stray or options.keys() - _PLAIN - set(_TLS if tls else ()):
            raise ValueError(_FORM)
        self._database = options.pop("db", None)
        self._options = {"password": password or None, **({"ssl_check_hostname": True} if tls else {}), **options}
        self.name = f"{options['host']}:{options.get('port', 6379)}"

    def databases(self, chosen: dict[int, int] | None) -> dict[int, int] | None:
        """Those of ``--database``, or the one in the URL. Raises ValueError."""
        if self._database is None:
            return chosen
        if chosen is not None:
            raise ValueError("name databases either in the URL or with --database, not in both")
        return parse_databases([str(self._database)])

    @contextmanager
    def connection(self) -> Iterator[Any]:
        """One of redis-py, logged in. What goes wrong with it is raised as LinkError if it may pass, else RaftKVError."""
        made = self._kind(**self._options, protocol=2, socket_connect_timeout=CONNECT_S, socket_timeout=SILENCE_S)
        try:
            made.connect()
            yield made
        except redis.AuthenticationError as error:
            raise RaftKVError(
                f"Redis at {self.name} refuses the login ({error}): give redis://USER:PASSWORD@{self.name}, or --redis-pass"
            ) from None
        except redis.ResponseError as error:
            kind = LinkError if may_pass(str(error)) else RaftKVError
            raise kind(f"Redis at {self.name} answers: {error}") from None
        except redis.RedisError as error:
            raise LinkError(f"Redis at {self.name}: {error}") from None
        finally:
            made.disconnect()


def may_pass(error: str) -> bool:
    """Whether an error reply means: ask again later."""
    return error.startswith(_NOT_NOW)


def ask(connection: Any, *words: str) -> Any:
    """The reply to one command."""
    connection.send_command(*words)
    return connection.read_response()
