"""Redis tuning settings that raftkv accepts and ignores.

Operators and tools set them, so CONFIG SET, the settings file and the environment accept them. CONFIG GET keeps
reporting Redis' defaults, which OBJECT ENCODING also uses to report the encoding that Redis would choose.

A setting that protects data or access, such as ``min-replicas-to-write`` or ``protected-mode``, must not be listed here.
"""

from __future__ import annotations

from typing import Final

from raftkv.util.setting_types import GIB, Integer, SettingType, Size, YesNo

_NUMBERS: Final = Integer(-(2**63), 2**63 - 1)
_SIZES: Final = Size(0, 2**33 * GIB)

_DEFAULTS: Final[dict[SettingType, str]] = {
    _NUMBERS: """
        hash-max-listpack-entries=512 hash-max-ziplist-entries=512 hash-max-listpack-value=64 hash-max-ziplist-value=64
        zset-max-listpack-entries=128 zset-max-ziplist-entries=128 zset-max-listpack-value=64 zset-max-ziplist-value=64
        list-max-listpack-size=-2 list-max-ziplist-size=-2 list-compress-depth=0 set-max-intset-entries=512
        stream-node-max-entries=100 hz=10 maxmemory-eviction-tenacity=10
        active-expire-effort=1 latency-monitor-threshold=0 auto-aof-rewrite-percentage=100
        set-max-listpack-entries=128 set-max-listpack-value=64 lua-time-limit=5000 busy-reply-threshold=5000
        io-threads=1 tcp-keepalive=300 max-new-connections-per-cycle=10
        max-new-tls-connections-per-cycle=1 active-defrag-cycle-min=1 active-defrag-cycle-max=25
        active-defrag-threshold-lower=10 active-defrag-threshold-upper=100 active-defrag-max-scan-fields=1000
        repl-backlog-ttl=3600 repl-diskless-sync-delay=5 repl-diskless-sync-max-replicas=0
    """,
    _SIZES: """
        hll-sparse-max-bytes=3000 stream-node-max-bytes=4096 auto-aof-rewrite-min-size=67108864
        active-defrag-ignore-bytes=104857600 repl-backlog-size=1048576
    """,
    YesNo(): """
        activerehashing=yes activedefrag=no dynamic-hz=yes lazyfree-lazy-eviction=no lazyfree-lazy-expire=no
        lazyfree-lazy-server-del=no lazyfree-lazy-user-del=no lazyfree-lazy-user-flush=no rdbcompression=yes rdbchecksum=yes
        rdb-save-incremental-fsync=yes aof-rewrite-incremental-fsync=yes aof-use-rdb-preamble=yes no-appendfsync-on-rewrite=no
        stop-writes-on-bgsave-error=yes latency-tracking=yes jemalloc-bg-thread=yes io-threads-do-reads=no disable-thp=yes
        replica-lazy-flush=no slave-lazy-flush=no repl-diskless-sync=yes repl-disable-tcp-nodelay=no always-show-logo=no
        set-proc-title=yes
    """,
}
IGNORED_REDIS_SETTINGS: Final = {
    name: (kind, default)
    for kind, text in _DEFAULTS.items()
    for name, default in (part.split("=") for part in text.split())
}
"""Maps each ignored setting to its value type and its default in Redis."""
