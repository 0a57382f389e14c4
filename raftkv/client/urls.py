"""Parses connection URLs: ``raftkv://[[username]:password@]host[:port][,host[:port]...][/db][?option=value&...]``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final
from urllib.parse import parse_qsl, unquote, urlsplit

_SCHEMES: Final = {"raftkv": (7379, False), "raftkvs": (7379, True), "redis": (6379, False), "rediss": (6379, True)}
"""The default port of each scheme, and whether it uses TLS."""
_BOOLEANS: Final = {"true": True, "yes": True, "1": True, "false": False, "no": False, "0": False}


def _boolean(word: str) -> bool:
    return _BOOLEANS[word.lower()]


def _database(word: str) -> int | str:
    return int(word) if word.isdecimal() else word


QUERY_OPTIONS: Final[dict[str, Callable[[str], Any]]] = {
    "db": _database,
    **dict.fromkeys(("deadline_s", "attempt_timeout_s", "socket_timeout", "socket_connect_timeout"), float),
    **dict.fromkeys(("max_connections", "max_blocking_connections"), int),
    **dict.fromkeys(("decode_responses", "prefer_nearest", "ssl_check_hostname"), _boolean),
    **dict.fromkeys(("username", "password", "client_name", "reads"), str),
    **dict.fromkeys(
        ("ssl_ca_certs", "ssl_ca_data", "ssl_certfile", "ssl_keyfile", "ssl_password", "ssl_cert_reqs"), str
    ),
}
"""The options that a query string may set, with their parsers."""


def parse_url(url: str, defaults: dict[str, Any]) -> tuple[list[str], dict[str, Any]]:
    """Return the nodes that ``url`` names, and ``defaults`` updated with its options.

    Raises ValueError, whose message never quotes the URL, because it may hold a password.
    """
    scheme, _, rest = url.strip().partition("://")
    if scheme.lower() not in _SCHEMES:
        raise ValueError(f"url: must start with one of {', '.join(f'{name}://' for name in _SCHEMES)}")
    default_port, uses_tls = _SCHEMES[scheme.lower()]
    rest, _, query = rest.partition("?")
    authority, _, path = rest.partition("/")
    credentials, _, hosts = authority.rpartition("@")
    nodes = [_node(host, default_port) for host in hosts.split(",")]
    if "@" in path:
        raise ValueError("url: percent-encode any / in the username or password")
    username, _, password = credentials.partition(":")
    path = path.removesuffix("/")
    given = [(name, unquote(word)) for name, word in (("username", username), ("password", password), ("db", path))]
    options = dict(defaults)
    for name, word in [*(item for item in given if item[1]), *parse_qsl(query, keep_blank_values=True)]:
        if name not in QUERY_OPTIONS:
            raise ValueError(f"url: has an unknown option; the options are {', '.join(sorted(QUERY_OPTIONS))}")
        try:
            options[name] = QUERY_OPTIONS[name](word)
        except (KeyError, ValueError):
            raise ValueError(f"url: the value of {name} is not valid") from None
    if uses_tls:
        options["ssl"] = options.get("ssl") or True  # keep a caller's SSLContext
    return nodes, options


def _node(host: str, default_port: int) -> str:
    try:
        parts = urlsplit(f"//{host}")
        name, port = parts.hostname, parts.port
    except ValueError:
        name = port = None
    if not name:
        raise ValueError("url: each node must be host or host:port; percent-encode any / or ? in a password")
    return f"{f'[{name}]' if ':' in name else name}:{port or default_port}"
