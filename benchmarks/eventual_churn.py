"""Eventual databases under churn: ``python -m benchmarks.eventual_churn memory|steps|sync|expiry``.

``memory`` runs three members for an hour of simulated time, with six new keys every ``--every`` seconds and counts the
interpreter's allocated blocks. The feed and the budget for absent members are scaled down with the write rate.
Blocks grow until each of the 16,384 hash slots has been used once, which takes about 50,000 keys.
``steps`` measures the CPU time of each step of the full sync of one large set, in one process. ``sync`` measures the
waits of clients of real processes during that sync. ``expiry`` writes keys with a short TTL to real processes.
"""

from __future__ import annotations

import argparse
import gc
import re
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from itertools import cycle
from pathlib import Path

from benchmarks.systems import ThreeEventual
from chaos.sim.variants.eventual import DATABASE, EventualSimulation, Member
from raftkv.admin.connection import Connection
from raftkv.admin.resp import encode
from raftkv.eventual.disk_format import dump, load
from raftkv.eventual.replication import Limits
from raftkv.protocol.typed import ErrorText
from raftkv.server.memory import GC_GENERATIONS

HOUR_S = 3600
REPORT_S = 600
SYNC_WITHIN_S = 300
BATCH = 1000
TTL_MS = 1000
PIPELINE = 100
EXPIRY_REPORTS = 6


def _restart(world: EventualSimulation, name: str) -> None:
    for other in set(world.names) - {name}:
        world.sever(name, other)
    fresh = Member(world, name)
    load(fresh.store, dump(world.members[name].store))
    fresh.exchange.backlog.floor = [dict(vector) for vector in fresh.store.seen]
    world.members[name] = fresh


def memory(every_s: float, *, down: bool, restarts: bool) -> None:
    """Print the memory in use every ten simulated minutes; with ``restarts``, a member restarts after each report."""
    world = EventualSimulation(1, drain_threshold=100, retained_bytes=100_000, check_s=60)
    present = world.names[: 2 if down else 3]
    for name in present if down else ():
        world.sever(name, "n3")
    for step in range(1, int(HOUR_S / every_s) + 1):
        node = world.members[present[step % len(present)]]
        for args in (("INCR", "n"), ("HINCRBY", "h", "f", 1), ("SADD", "s", "x"), ("RPUSH", "l", "x")):
            node.run(args[0], f"{args[1]}{step}", *args[2:])
            node.run("EXPIRE", f"{args[1]}{step}", 30)
        node.run("SET", f"t{step}", "v", "EX", 30)
        node.run("INCR", f"d{step}")
        node.run("DEL", f"d{step}")
        for _ in range(4):
            world.step(every_s / 4)
        if step % int(REPORT_S / every_s) == 0:
            for member in world.members.values():
                member.entries.clear()  # the log is on disk
            gc.collect()
            keys = sum(map(len, node.store.views[DATABASE].entries))
            stamps = sum(map(len, node.store.seen))
            print(
                f"{len(present)} up, {world.now / 60:3.0f} min: {keys:6} keys tracked, "
                f"{stamps:5} version vector entries, {sys.getallocatedblocks():9} blocks"
            )
            if restarts:
                _restart(world, "n1")
                for other in present[1:]:
                    world.heal("n1", other)


def steps(size: int) -> None:
    """Print the CPU time of the longest call into the exchange on each side, while both write to the set."""
    gc.set_threshold(*GC_GENERATIONS)
    world = EventualSimulation(1, nodes=2, drain_threshold=3, chunk_cells=Limits().chunk_cells)
    world.sever("n1", "n2")
    for start in range(0, size, BATCH):
        world.members["n1"].run("SADD", "set", *range(start, start + BATCH))
    spent: dict[str, list[float]] = {name: [] for name in world.names}

    def timed(name: str, call: Callable[..., object], *arguments: object) -> object:
        began = time.process_time()
        result = call(*arguments)
        spent[name].append(time.process_time() - began)
        return result

    for name, member in world.members.items():
        for method in ("receive", "step", "collect_garbage"):
            setattr(member.exchange, method, partial(timed, name, getattr(member.exchange, method)))
    world.heal("n1", "n2")
    while not world.members["n2"].run("SISMEMBER", "set", 0):
        for name, member in world.members.items():
            member.run("SADD", "set", name)
        world.step()
    world.settle(1)
    for side, times in zip(("sender", "receiver"), spent.values(), strict=True):
        print(f"{side}: {sum(times):.1f} s of CPU, longest step {max(times) * 1000:.0f} ms")


def _connect(system: ThreeEventual) -> list[Connection]:
    nodes = [Connection(*member.client, timeout_s=SYNC_WITHIN_S) for member in system.members]
    for node in nodes:
        node.request("SELECT", "1")
        node.request("SADD", "set", "first")
    return nodes


def _pipeline(node: Connection, commands: list[tuple[str, ...]]) -> None:
    node.send(b"".join(map(encode, commands)))
    for _ in commands:
        if isinstance(reply := node.read(), ErrorText):
            raise SystemExit(f"a write failed: {reply}")


def sync(size: int) -> None:
    """Print the longest wait of a client that writes to the set, on each node, while the last node catches up."""
    with tempfile.TemporaryDirectory() as folder, ThreeEventual(Path(folder)) as system:
        nodes = _connect(system)
        nodes[2].request("FAULT", "CUT", "*")
        for start in range(0, size, BATCH):
            nodes[0].request("SADD", "set", *map(str, range(start, start + BATCH)))
        for start in range(0, Limits().drain_threshold + 1, PIPELINE):  # more operations than are sent one by one
            _pipeline(nodes[0], [("SET", f"key{number}", "v") for number in range(start, start + PIPELINE)])
        nodes[0].request("WAIT", "1", "0")
        nodes[2].request("FAULT", "HEAL")
        began, worst = time.monotonic(), [0.0] * len(nodes)
        found = 0
        while found < size and time.monotonic() - began < SYNC_WITHIN_S:
            for index, node in enumerate(nodes):
                sent = time.monotonic()
                node.request("SADD", "set", f"probe{index}")
                found = int(str(node.request("SCARD", "set")))
                worst[index] = max(worst[index], time.monotonic() - sent)
        waits = [round(item * 1000) for item in worst]
        print(f"{found} members after {time.monotonic() - began:.1f} s; longest wait by node: {waits} ms")


def expiry(rate: int, seconds: float) -> None:
    """Write ``rate`` keys a second to the nodes in turn. If expiry keeps up, keys and memory stay level."""
    with tempfile.TemporaryDirectory() as folder, ThreeEventual(Path(folder)) as system:
        nodes, written = _connect(system), 0
        turns = cycle(nodes)
        for _ in range(EXPIRY_REPORTS):
            began, first, worst = time.monotonic(), written, 0.0
            while (sent := time.monotonic()) - began < seconds / EXPIRY_REPORTS:
                due = int((sent - began) * rate) - (written - first)  # more after a slow reply
                keys = range(written, written + min(max(due, PIPELINE), BATCH))
                node = next(turns)
                _pipeline(node, [("SET", f"key{key}", "v", "PX", str(TTL_MS)) for key in keys])
                written += len(keys)
                worst = max(worst, time.monotonic() - sent)
                time.sleep(max(began + (written - first) / rate - time.monotonic(), 0))
            achieved = (written - first) / (time.monotonic() - began)
            sizes = [node.request("DBSIZE") for node in nodes]
            used = [
                int(re.findall(r"used_memory:(\d+)", str(node.request("INFO", "memory")))[0]) >> 10 for node in nodes
            ]
            lag = max(
                int(item)
                for node in nodes
                for item in re.findall(r"behind_ms\D+(\d+)", str(node.request("CRDT.STATUS")))
            )
            print(
                f"{achieved:6.0f} writes/s, longest wait {worst * 1000:3.0f} ms, replication lag {lag:4} ms, "
                f"keys {sizes}, used KiB {used}"
            )


def main() -> None:
    """Run one measurement."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("what", choices=("memory", "steps", "sync", "expiry"))
    parser.add_argument("--every", type=float, default=2.0, help="simulated seconds between rounds of writes")
    parser.add_argument("--members", type=int, default=1_000_000, help="size of the set")
    parser.add_argument("--restarts", action="store_true", help="restart a member every ten simulated minutes")
    parser.add_argument("--rate", type=int, default=10_000, help="writes per second, for expiry")
    parser.add_argument("--seconds", type=float, default=60.0, help="duration of expiry")
    options = parser.parse_args()
    if options.what == "sync":
        sync(options.members)
    elif options.what == "steps":
        steps(options.members)
    elif options.what == "expiry":
        expiry(options.rate, options.seconds)
    else:
        for down in (False, True):
            memory(options.every, down=down, restarts=options.restarts)


if __name__ == "__main__":
    main()
