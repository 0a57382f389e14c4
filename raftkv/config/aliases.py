"""Handles setting names from the key-value stores Bolt, DiskDB and RustyPotato. Each name is either translated to a
raftkv setting, or rejected with advice on what to use.

A setting that affects safety or the location of data is never ignored. Only tuning options with no raftkv equivalent
are ignored.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Final

from raftkv.config.redis_compat import IGNORED_REDIS_SETTINGS
from raftkv.config.schema import SETTINGS
from raftkv.errors import ConfigError
from raftkv.util.setting_types import PORT_MAX, Integer, SettingType, YesNo, join_address, split_address


@dataclass(frozen=True, slots=True)
class RawSetting:
    """A raw value and where it came from."""

    value: object
    source: str
    rank: int
    """The precedence of the source: 0 for the file, 1 for the environment, 2 for a flag."""


TABLES: Final = ("server", "network", "storage", "persistence", "logging", "metrics", "security", "clustering")
"""The TOML tables that a settings file may have. Any setting may appear in them."""
_CLIENT_PORT_NAMES: Final = frozenset({"listen", "advertise", "port", "bind_address", "timeout", "max_connections"})
"""Names of settings for the client port, accepted only in the [server] and [network] tables.

In a table such as [metrics], a name like ``port`` would seem to configure a different port.
"""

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
"""Maps each on/off alias, such as ``tls_enabled``, to two tuples of names.

The first lists the aliases that are ignored when it is off. When it is on, one of the settings in the second must be
set.
"""

_LOGGED: Final = "every write is logged; fsync = no has the lowest overhead"
_ALWAYS_ON: Final = {
    "aof_enabled": _LOGGED,
    "persist": _LOGGED,
    "wal_enabled": _LOGGED,
    "metrics_enabled": "metrics are always served at http_listen, by default only to this machine",
    "tcp_nodelay": "it is always on",
    "tcp_keepalive": "it is always on",
}
_SYNC: Final = "use fsync = always (before each acknowledgement, the default), everysec or no"
_UNSUPPORTED: Final = {
    "aof_path": "the log is a directory of files: set it with data_dir (--data)",
    "sync_interval": _SYNC,
    "wal_flush_interval_ms": _SYNC,
    "wal_batch_size": "a batch takes all pending writes; max_batch_bytes limits it",
    "cluster_port": "use peer_listen = host:port, or omit it to use this node's entry in peers",
    "cluster_peers": "use peers = id=host:port,id=host:port,... including this node",
}
TUNING: Final = (
    "aof_compression",
    "compression",
    "optimized",
    "high_perf",
    "shard_count",
    "buffer_pool_enabled",
    "pipeline_max_batch",
    "recv_buffer_size",
    "send_buffer_size",
    "connection_pool_size",
)
"""Tuning options that are accepted and ignored."""

_REDIS_TUNING: Final = {
    spelling: kind
    for name, (kind, _) in IGNORED_REDIS_SETTINGS.items()
    for spelling in (name, name.replace("-", "_"))
    if spelling not in _ALWAYS_ON
}
"""The value types of the ignored Redis settings, by Redis' name and by the same name with underscores."""

NAMES: Final = frozenset(
    {*FLAGS, *RENAMED, *_SWITCHES, *_ALWAYS_ON, *_UNSUPPORTED, *TUNING, *_REDIS_TUNING, "metrics_path"}
)


def table_keys(table: str) -> dict[str, str]:
    """Map each key allowed in a TOML table to its flat name. For example, ``level`` in [logging] is ``log_level``."""
    names = {*SETTINGS, *NAMES} - (_CLIENT_PORT_NAMES if table not in ("server", "network") else set())
    prefix = "log_" if table == "logging" else f"{table}_"
    return {name: name for name in names} | {
        name.removeprefix(prefix): name for name in NAMES if name.startswith(prefix)
    }


def add_value(given: dict[str, RawSetting], name: str, one: RawSetting) -> None:
    """Store ``one`` in ``given`` as the value of setting ``name``, unless a source with higher precedence has already
    set ``name``. A source is where a value comes from, such as a flag or the settings file.

    Raises ConfigError if the same source sets ``name`` twice.
    """
    other = given.get(name)
    if other is not None and other.rank == one.rank:
        raise _duplicate_error(name, other, one)
    if other is None or other.rank < one.rank:
        given[name] = one


def translate(given: Mapping[str, RawSetting]) -> dict[str, RawSetting]:
    """Translate aliases to raftkv's setting names. Raises one ConfigError that lists all unsupported settings."""
    translated = {name: setting for name, setting in given.items() if name in SETTINGS}
    off = {name for name in (*_SWITCHES, *_ALWAYS_ON) if name in given and not _read(YesNo(), name, given[name])}
    left_out = {name for switch in off & _SWITCHES.keys() for name in _SWITCHES[switch][0]}
    for name, setting in given.items():
        if name in _REDIS_TUNING:
            _read(_REDIS_TUNING[name], name, setting)
        if name in RENAMED and name not in left_out:
            value = _VALUES.get(name, {}).get(str(setting.value).lower(), setting.value)
            add_value(translated, RENAMED[name], replace(setting, value=value))
    for name in _PARTS:
        _merge_address(name, given, translated)
    problems = [
        f"setting {name} ({setting.source}) is not supported: {advice}"
        for name, setting in given.items()
        if (advice := _ALWAYS_ON.get(name) if name in off else _advice(name, setting, translated))
    ]
    if problems:
        raise ConfigError("\n".join(problems))
    return translated


def _advice(name: str, one: RawSetting, translated: Mapping[str, RawSetting]) -> str | None:
    if name in _SWITCHES:
        needed = _SWITCHES[name][1]
        if not any(translated[other].value for other in needed if other in translated):
            return f"enabling it requires {' or '.join(needed)}"
    if name == "metrics_path" and one.value != "/metrics":
        return "the path is always /metrics"
    return _UNSUPPORTED.get(name)


def _read(kind: SettingType, name: str, one: RawSetting) -> object:
    try:
        return kind.read(one.value)
    except ValueError as error:
        raise _invalid_error(name, one, error) from None


def _merge_address(name: str, given: Mapping[str, RawSetting], translated: dict[str, RawSetting]) -> None:
    """Apply the aliases that set only the host or only the port of the address setting ``name``.

    The other half of the address comes from a lower-precedence source, or else from the default.
    """
    whole = translated.get(name)
    for part in _PARTS[name]:
        setting = given.get(part)
        if setting is None or (whole is not None and whole.rank > setting.rank):
            continue
        if whole is not None and whole.rank == setting.rank:
            raise _duplicate_error(name, whole, setting)
        before = translated[name].value if name in translated else ""
        try:
            host, port = split_address(str(before or SETTINGS["listen"].default))
            if part.endswith("port"):
                port = Integer(1, PORT_MAX).read(setting.value)
            else:
                host, _ = split_address(join_address(str(setting.value).strip("[]"), port))
        except ValueError as error:
            raise _invalid_error(part, setting, error) from None
        translated[name] = replace(setting, value=join_address(host, port))


def _invalid_error(name: str, one: RawSetting, error: ValueError) -> ConfigError:
    return ConfigError(f"setting {name} = {str(one.value)!r} ({one.source}) is invalid: {error}")


def _duplicate_error(name: str, first: RawSetting, second: RawSetting) -> ConfigError:
    return ConfigError(f"setting {name} is given twice ({first.source}; {second.source}); keep one of them")
