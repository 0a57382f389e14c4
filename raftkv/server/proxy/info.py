"""INFO on the proxy port, whose section Keyspace covers all shards."""

from __future__ import annotations

import asyncio
import re
from collections import Counter, defaultdict
from itertools import chain
from typing import Final

from raftkv.protocol.replies import Reply, Verbatim
from raftkv.server.proxy.context import Sender
from raftkv.server.proxy.router import Router

INFO_WAIT_S: Final = 1.0
"""How long INFO waits for a shard's key counts. Monitoring must go on while a shard is down."""
_KEYSPACE: Final = re.compile(rb"# Keyspace\r\n(?:db\d+:.*\n)*")
_DATABASE: Final = re.compile(rb"db(\d+):keys=(\d+),expires=(\d+),avg_ttl=(\d+)")


def has_keyspace(info: Verbatim) -> bool:
    """Return whether a reply to INFO has the section Keyspace."""
    return _KEYSPACE.search(info.text) is not None


async def with_all_keys(router: Router, sender: Sender, info: Verbatim) -> Reply:
    """Return this node's reply to INFO, with the keys of all shards in the section Keyspace."""

    async def section_of(shard: int) -> bytes | None:
        try:
            async with asyncio.timeout(INFO_WAIT_S):
                (reply,) = await router.ask(shard, sender, [[b"INFO", b"keyspace"]], writes=False)
        except TimeoutError:
            return None
        return None if reply.startswith(b"-") else reply

    sections = await asyncio.gather(*(section_of(shard) for shard in router.shards() if shard != router.home))
    totals: defaultdict[int, Counter[str]] = defaultdict(Counter)
    for found in chain.from_iterable(map(_DATABASE.findall, filter(None, [info.text, *sections]))):
        db, keys, expires, ttl_ms = map(int, found)
        totals[db].update(keys=keys, expires=expires, ttl_ms=ttl_ms * expires)
    lines = [
        b"db%d:keys=%d,expires=%d,avg_ttl=%d\r\n"
        % (db, sums["keys"], sums["expires"], sums["ttl_ms"] // max(sums["expires"], 1))
        for db, sums in sorted(totals.items())
    ]
    if missing := sections.count(None):
        lines.append(b"shards_not_counted:%d\r\n" % missing)
    return Verbatim(_KEYSPACE.sub(b"# Keyspace\r\n" + b"".join(lines), info.text))
