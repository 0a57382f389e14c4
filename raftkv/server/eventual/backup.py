"""The snapshot of eventual databases that goes into a backup."""

from __future__ import annotations

import asyncio
import shutil
from functools import partial
from pathlib import Path
from typing import Final

from persistence.snapshots import SnapshotMeta, SnapshotStore
from raftkv.errors import CommandError, RaftKVError
from raftkv.eventual.disk_format import dump
from raftkv.eventual.replication import EventualReplicator
from raftkv.eventual.store import Store
from raftkv.replicator import OpenSnapshot
from raftkv.server.client_state import completed
from raftkv.server.runtime import run_forked
from raftkv.server.writes import PeerCalls
from raftkv.util import forked

DIRECTORY: Final = "eventual-backup"
"""The temporary folder in the data directory that holds the snapshot while it is written."""
CATCH_UP_S: Final = 30.0
POLL_S: Final = 0.02
META: Final = SnapshotMeta(0, 0, b"")
REMEDY: Final = "see the node's log; try another node, or back up with --no-eventual"


async def catch_up(exchange: EventualReplicator, calls: PeerCalls) -> list[str]:
    """Wait until this node has received all the eventual-database writes that its peers hold at the time of the call.
    Return the names of the peers whose writes may still be missing.

    A peer puts its clock reading in a replication message only when it has no writes left to send. So this function
    sends each peer a request, waits for the reply, and then waits for a new clock reading from that peer. Messages
    arrive in order, so the peer took that reading after it received the request. The clocks of two nodes are never
    compared.
    """

    async def received(name: str) -> bool:
        try:
            async with asyncio.timeout(CATCH_UP_S):
                await completed(partial(calls.call, name, "sync", 0))
                mark = exchange.peers[name].clock_ms if name in exchange.peers else 0
                while not exchange.is_caught_up_with(name, mark):
                    if name not in exchange.peers or not exchange.peers[name].up:
                        return False
                    await asyncio.sleep(POLL_S)
        except (RaftKVError, TimeoutError):
            return False
        return True

    names = list(exchange.peers)
    outcomes = await asyncio.gather(*map(received, names))
    return [name for name, complete in zip(names, outcomes, strict=True) if not complete]


async def write_snapshot(store: Store, data_dir: Path, level: int) -> OpenSnapshot:
    """Write a snapshot of the eventual databases in a forked child. The returned file is unlinked, so closing it frees
    its space.

    Keys that were quarantined after an internal error are left out. Calls must not overlap. Raises CommandError on
    failure.
    """
    directory = data_dir / DIRECTORY
    try:
        snapshots = SnapshotStore(str(directory))

        def write() -> None:
            # Allow a dump that omits quarantined keys. This affects only the forked child. Peers would treat an omitted
            # key as deleted, but a restored cluster never meets those peers.
            store.withheld.clear()
            writer = snapshots.begin(META, level)
            for chunk in dump(store):
                writer.write(chunk)
            writer.commit()

        status = await run_forked("snapshot of eventual databases for a backup", write)
        if error := forked.failure(status):
            raise error
        info = None if status else snapshots.adopt(META)
        if info is None:
            raise CommandError(f"the snapshot of eventual databases failed with status {status}; {REMEDY}")
        return OpenSnapshot(META.index, META.term, info.size_bytes, snapshots.open(info))
    except OSError as error:
        raise CommandError(f"the snapshot of eventual databases failed: {error.strerror or error}; {REMEDY}") from error
    finally:
        shutil.rmtree(directory, ignore_errors=True)
