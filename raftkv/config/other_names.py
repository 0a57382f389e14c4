"""Setting names from Bolt, DiskDB and RustyPotato, each either translated or rejected with advice on what to use.

A setting that affects safety or the location of data is never ignored. Only tuning options with no equivalent are.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from raftkv.config.declared import SETTINGS
from raftkv.config_values import PORT_MAX, Integer, YesNo, join_address, split_address
from raftkv.errors import ConfigError


@dataclass(frozen=True, slots=True)
class Given:
    """A raw value and where it came from."""

    value: object
    source: str
    rank: int
    """The precedence of the source: 0 for the file, 1 for the environment, 2 for a flag."""


TABLES: Final = ("server", "network", "storage", "persistence", "logging", "metrics", "security", "clustering")
"""The TOML tables that a settings file may have. Any setting may appear in them."""
_OF_CLIENTS: Final = frozenset({"listen", "advertise", "port", "bind_address", "timeout", "max_connections"})
"""Names that refer to the client port. In a table such as [metrics] they would suggest another port."""

FLAGS: Final = {
    "port": ("--port", "-p"),
    "bind_address": ("--bind", "-b"),
    "metrics_port": ("--metrics-port",),
    "max_connections": ("--max-connections",),
    "log_level": ("--log-level",),
    "aof_path": ("--aof-path",),
}
"""The aliases that ``raftkv server`` also accepts as flags."""

RENAMED: Final = {
    "max_connections": "maxclients",
    "max_memory": "maxmemory",
    "eviction_policy": "maxmemory_policy",
    "aof_fsync": "fsync",
    "max_log_size": "snapshot_log_bytes",
    "log_level": "loglevel",
    "log_format": "logformat",
    "log_file": "logfile",
    "log_rotation": "logfile_rotation",
    "security_password": "requirepass",
    "security_cert_file": "tls_cert_file",
    "security_key_file": "tls_key_file",
    "tls_cert": "tls_cert_file",
    "tls_key": "tls_key_file",
    "metrics_listen": "http_listen",
    "clustering_listen": "peer_listen",
    "clustering_peers": "peers",
}
_VALUES: Final = {
    "eviction_policy": {"lru": "allkeys-lru", "lfu": "allkeys-lfu", "random": "allkeys-random", "ttl": "volatile-ttl"},
    "log_level": {"trace": "debug", "warn": "warning"},
    "log_format": {"pretty": "text"},
}
_PARTS: Final = {"listen": ("bind_address", "port"), "http_listen": ("", "metrics_port")}
"""Maps an address setting to the aliases that set its host and its port."""
_SWITCHES: Final = {
    "auth_enabled": (
        ("security_password",),
        ("requirepass", "requirepass_file", "admin_password", "admin_password_file"),
    ),
    "tls_enabled": (("security_cert_file", "security_key_file"), ("tls_cert_file",)),
    "clustering_enabled": (("clustering_peers",), ("peers", "join")),
}
"""Maps each switch to the aliases ignored when it is off, and the settings of which one is required when it is on."""

_LOGGED: Final = "every write is logged; fsync = no is the cheapest way"
_ALWAYS_ON: Final = {
    "aof_enabled": _LOGGED,
    "persist": _LOGGED,
    "wal_enabled": _LOGGED,
    "metrics_enabled": "metrics are always served at http_listen, by default to this machine alone",
    "tcp_nodelay": "it is always on",
    "tcp_keepalive": "it is always on",
}
_SYNC: Final = "write fsync = always (before each acknowledgement, the default), everysec or no"
_INSTEAD: Final = {
    "aof_path": "the log is a directory of files: name it with data_dir (--data)",
    "sync_interval": _SYNC,
    "wal_flush_interval_ms": _SYNC,
    "wal_batch_size": "a batch is all that waits; max_batch_bytes limits it",
    "cluster_port": "write peer_listen = host:port, or leave it to this node's entry in peers",
    "cluster_peers": "write peers = id=host:port,id=host:port,... with this node among them",
}
TUNING: Final = (
    "aof_compression", "compression", "optimized", "high_perf", "shard_count", "buffer_pool_enabled",
    "pipeline_max_batch", "recv_buffer_size", "send_buffer_size", "connection_pool_size",
)  # fmt: skip
"""Tuning options that are accepted and ignored."""

NAMES: Final = frozenset({*FLAGS, *RENAMED, *_SWITCHES, *_ALWAYS_ON, *_INSTEAD, *TUNING, "metrics_path"})


def keys_of(table: str) -> dict[str, str]:
    """Map each key allowed in a TOML table to its flat name. For example, ``level`` in [logging] is ``log_level``."""
    names = {*SETTINGS, *NAMES} - (_OF_CLIENTS if table not in ("server", "network") else set())
    prefix = "log_" if table == "logging" else f"{table}_"
    return {name: name for name in names} | {one.removeprefix(prefix): one for one in NAMES if one.startswith(prefix)}


def give(given: dict[str, Given], name: str, one: Given) -> None:
    """Add a value unless a higher-precedence source set it. Raises ConfigError if the same source sets it twice."""
    other = given.get(name)
    if other is not None and other.rank == one.rank:
        raise _twice(name, other, one)
    if other is None or other.rank < one.rank:
        given[name] = one


def translate(given: Mapping[str, Given]) -> dict[str, Given]:
    """Translate aliases to raftkv's setting names. Raises one ConfigError that lists all unsupported settings."""
    ours = {name: one for name, one in given.items() if name in SETTINGS}
    off = {name for name in (*_SWITCHES, *_ALWAYS_ON) if name in given and not _is_on(name, given[name])}
    left_out = {name for switch in off & _SWITCHES.keys() for name in _SWITCHES[switch][0]}
    for name, one in given.items():
        if name in RENAMED and name not in left_out:
            value = _VALUES.get(name, {}).get(str(one.value).lower(), one.value)
            give(ours, RENAMED[name], replace(one, value=value))
    for name in _PARTS:
        _put_together(name, given, ours)
    problems = [
        f"setting {name} ({one.source}) is refused: {advice}"
        for name, one in given.items()
        if (advice := _ALWAYS_ON.get(name) if name in off else _advice(name, one, ours))
    ]
    if problems:
        raise ConfigError("\n".join(problems))
    return ours


def _advice(name: str, one: Given, ours: Mapping[str, Given]) -> str | None:
    if name in _SWITCHES:
        needed = _SWITCHES[name][1]
        if not any(ours[other].value for other in needed if other in ours):
            return f"it is on, so give {' or '.join(needed)}"
    if name == "metrics_path" and one.value != "/metrics":
        return "the path is always /metrics"
    return _INSTEAD.get(name)


def _is_on(name: str, one: Given) -> bool:
    try:
        return YesNo().read(one.value)
    except ValueError as error:
        raise _refused(name, one, error) from None


def _put_together(name: str, given: Mapping[str, Given], ours: dict[str, Given]) -> None:
    """Merge a host or port alias into the address from a lower-precedence source, or into the default address."""
    whole = ours.get(name)
    for part in _PARTS[name]:
        one = given.get(part)
        if one is None or (whole is not None and whole.rank > one.rank):
            continue
        if whole is not None and whole.rank == one.rank:
            raise _twice(name, whole, one)
        before = ours[name].value if name in ours else ""
        try:
            host, port = split_address(str(before or SETTINGS["listen"].default))
            if part.endswith("port"):
                port = Integer(1, PORT_MAX).read(one.value)
            else:
                host, _ = split_address(join_address(str(one.value).strip("[]"), port))
        except ValueError as error:
            raise _refused(part, one, error) from None
        ours[name] = replace(one, value=join_address(host, port))


def _refused(name: str, one: Given, error: ValueError) -> ConfigError:
    return ConfigError(f"setting {name} = {str(one.value)!r} ({one.source}) is refused: {error}")


def _twice(name: str, first: Given, second: Given) -> ConfigError:
    return ConfigError(f"setting {name} is given twice ({first.source}; {second.source}); keep one of them")
