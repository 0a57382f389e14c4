"""Eventual databases under churn: ``python -m benchmarks.eventual_churn memory|sync``.

``memory`` runs three members for an hour of simulated time, with six new keys every ``--every`` seconds and a restart
from a snapshot every ten minutes, and counts the interpreter's allocated blocks. The feed and the budget for absent
members are scaled down with the write rate. ``sync`` measures real processes during the full sync of one large set.
"""

from __future__ import annotations

import argparse
import gc
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.systems import ThreeEventual
from chaos.sim.eventual import DATABASE, EventualWorld, Member
from raftkv.cli.connection import Connection
from raftkv.eventual.saved import dump, load

HOUR_S = 3600
RESTART_S = 600
SYNC_WITHIN_S = 300
BATCH = 1000


def _restart(world: EventualWorld, name: str) -> None:
    for other in set(world.names) - {name}:
        world.sever(name, other)
    fresh = Member(world, name)
    load(fresh.store, dump(world.members[name].store))
    fresh.exchange.feed.floor = [dict(vector) for vector in fresh.store.seen]
    world.members[name] = fresh


def memory(every_s: float, *, down: bool) -> None:
    """Print the memory in use every ten simulated minutes."""
    world = EventualWorld(1, drain_threshold=100, retained_bytes=100_000, check_s=60)
    present = world.names[: 2 if down else 3]
    for name in present if down else ():
        world.sever(name, "n3")
    for turn in range(1, int(HOUR_S / every_s) + 1):
        node = world.members[present[turn % len(present)]]
        for words in (("INCR", "n"), ("HINCRBY", "h", "f", 1), ("SADD", "s", "x"), ("RPUSH", "l", "x")):
            node.run(words[0], f"{words[1]}{turn}", *words[2:])
            node.run("EXPIRE", f"{words[1]}{turn}", 30)
        node.run("SET", f"t{turn}", "v", "EX", 30)
        node.run("INCR", f"d{turn}")
        node.run("DEL", f"d{turn}")
        for _ in range(4):
            world.step(every_s / 4)
        if turn % int(RESTART_S / every_s) == 0:
            for member in world.members.values():
                member.entries.clear()  # the log is on disk
            gc.collect()
            keys = sum(map(len, node.store.views[DATABASE].entries))
            print(
                f"{len(present)} up, {world.now / 60:3.0f} min: {keys:6} keys tracked, {sys.getallocatedblocks():9} blocks"
            )
            _restart(world, "n1")
            for other in present[1:]:
                world.heal("n1", other)


def sync(size: int) -> None:
    """Print the longest wait of a client that writes to the set, on each node, while the last node catches up."""
    with tempfile.TemporaryDirectory() as folder, ThreeEventual(Path(folder)) as system:
        nodes = [Connection(*one.client, timeout_s=SYNC_WITHIN_S) for one in system.members]
        for node in nodes:
            node.ask("SELECT", "1")
            node.ask("SADD", "set", "first")
        nodes[2].ask("FAULT", "CUT", "*")
        for start in range(0, size, BATCH):
            nodes[0].ask("SADD", "set", *map(str, range(start, start + BATCH)))
        for _ in range(11 * BATCH):  # more operations than are sent one by one
            nodes[0].ask("SADD", "set", "first")
        nodes[0].ask("WAIT", "1", "0")
        nodes[2].ask("FAULT", "HEAL")
        began, worst = time.monotonic(), [0.0] * len(nodes)
        found = 0
        while found < size and time.monotonic() - began < SYNC_WITHIN_S:
            for place, node in enumerate(nodes):
                asked = time.monotonic()
                node.ask("SADD", "set", f"probe{place}")
                found = int(str(node.ask("SCARD", "set")))
                worst[place] = max(worst[place], time.monotonic() - asked)
        waits = [round(one * 1000) for one in worst]
        print(f"{found} members after {time.monotonic() - began:.1f} s; longest wait by node: {waits} ms")


def main() -> None:
    """Run one measurement."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("memory", "sync"))
    parser.add_argument("--every", type=float, default=2.0, help="simulated seconds between rounds of writes")
    parser.add_argument("--members", type=int, default=1_000_000, help="size of the set")
    options = parser.parse_args()
    if options.what == "sync":
        sync(options.members)
    else:
        memory(options.every, down=False)
        memory(options.every, down=True)


if __name__ == "__main__":
    main()
