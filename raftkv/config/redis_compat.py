"""Redis tuning settings that raftkv accepts and ignores.

Operators and tools set them, so CONFIG SET accepts the values that Redis would. CONFIG GET keeps reporting Redis'
defaults, which OBJECT ENCODING also uses to report the encoding that Redis would choose.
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
    """,
    _SIZES: "hll-sparse-max-bytes=3000 stream-node-max-bytes=4096 auto-aof-rewrite-min-size=67108864",
    YesNo(): """
        activerehashing=yes activedefrag=no dynamic-hz=yes lazyfree-lazy-eviction=no lazyfree-lazy-expire=no
        lazyfree-lazy-server-del=no lazyfree-lazy-user-del=no lazyfree-lazy-user-flush=no rdbcompression=yes rdbchecksum=yes
        rdb-save-incremental-fsync=yes aof-rewrite-incremental-fsync=yes aof-use-rdb-preamble=yes no-appendfsync-on-rewrite=no
        stop-writes-on-bgsave-error=yes latency-tracking=yes jemalloc-bg-thread=yes
    """,
}
IGNORED_REDIS_SETTINGS: Final = {
    name: (kind, default)
    for kind, text in _DEFAULTS.items()
    for name, default in (part.split("=") for part in text.split())
}
"""Maps each ignored setting to its value type and its default in Redis."""
