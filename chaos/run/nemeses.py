"""The nemeses. Each is a generator that injects a fault, yields a description of its target, and then heals the fault.

The fault lasts while the generator is suspended at ``yield``. A name such as ``partition`` selects all nemeses whose
names begin with ``partition-``.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from random import Random
from typing import Final, TypeAlias

from chaos.cluster import DeadlineError, wait_until
from chaos.run import old_disks
from chaos.run.sharded_target import ShardedTarget
from chaos.run.targets import Ability, LocalCluster, Target
from raftkv.admin import probe, tls
from raftkv.admin.topology import LOOPBACK
from raftkv.errors import ConfigError, RaftKVError
from raftkv.server.disk import EXIT_DISK

FaultGenerator: TypeAlias = Callable[..., Iterator[str]]
FLIP_EVERY_S: Final = 0.25
FLIP_WITHIN_S: Final = 30.0
SNAPSHOTS_S: Final = 5.0
"""No further round of snapshots begins after this long, so that slow ones do not prolong a short run."""


@dataclass(frozen=True, slots=True)
class Nemesis:
    """One kind of fault."""

    name: str
    about: str
    needs: Ability
    begin: Callable[[Target, Random], AbstractContextManager[str]]
    sharded: bool = False
    """Whether it acts on a whole sharded cluster. In a sharded run, the others act on one shard at a time."""
    nodes_min: int = 1
    """How many members the cluster, or each shard, must have."""
    loses_writes: bool = False
    """Whether writes may be lost before it yields. The clients wait meanwhile. Shards would keep writing to each
    other, so it is not for them.
    """


NEMESES: Final[dict[str, Nemesis]] = {}


def nemesis(
    name: str, about: str, needs: Ability, *, sharded: bool = False, nodes_min: int = 1, loses_writes: bool = False
) -> Callable[[FaultGenerator], FaultGenerator]:
    """Return a decorator that registers a nemesis."""

    def declare(inject: FaultGenerator) -> FaultGenerator:
        NEMESES[name] = Nemesis(name, about, needs, contextmanager(inject), sharded, nodes_min, loses_writes)
        return inject

    return declare


def select_nemeses(names: str, *, sharded: bool = False, tier: bool = False, nodes: int = 3) -> list[Nemesis]:
    """Resolve a list such as ``partition,kill-leader``, ``all`` or ``none``. Raise ConfigError for an unknown name.

    ``all`` excludes the nemeses that need another version of raftkv, and ``balance``, which replaces ``rebalance``.
    Those for sharded clusters need ``sharded``, and those for the disk tier need ``tier``. Some need a minimum
    number of ``nodes``.
    """
    found: dict[str, Nemesis] = {}
    for name in filter(None, names.split(",")):
        if name == "none":
            continue
        some = {
            nemesis.name: nemesis
            for nemesis in NEMESES.values()
            if nemesis.name == name
            or nemesis.name.startswith(name + "-")
            or (name == "all" and nemesis.needs not in {"versions", "upgrade"} and nemesis.name != "balance")
        }
        if not some:
            raise ConfigError(f"unknown nemesis {name!r}; valid nemeses: {', '.join(NEMESES)}")
        usable = {key: nemesis for key, nemesis in some.items() if sharded or not nemesis.sharded}
        if not usable:
            raise ConfigError(f"--nemesis {name} needs a sharded cluster; add --shards 3")
        usable = {key: nemesis for key, nemesis in usable.items() if not (sharded and nemesis.loses_writes)}
        if not usable:
            raise ConfigError(f"--nemesis {name} may lose writes that other shards rely on; leave out --shards")
        usable = {key: nemesis for key, nemesis in usable.items() if tier or nemesis.needs != "tier"}
        if not usable:
            raise ConfigError(f"--nemesis {name} needs nodes with tiering; add --tier")
        if nodes < (needed := min(nemesis.nodes_min for nemesis in usable.values())):
            lacking = "a follower" if needed == 2 else "a majority without the node that it strikes"
            raise ConfigError(f"--nemesis {name} needs {lacking}; use a cluster of at least {needed} nodes")
        found |= {key: nemesis for key, nemesis in usable.items() if nodes >= nemesis.nodes_min}
    return list(found.values())


# ---------------------------------------------------------------- links
def _partition(target: Target, *sides: list[int]) -> str:
    """Partition the cluster into ``sides``, each a list of nodes, and return a description of the partition. Traffic
    between different sides is dropped, but connections stay open.
    """
    for side in sides:
        for other in sides:
            if side is not other:
                for source in side:
                    for to in other:
                        target.links.cut(target.names[source], target.names[to])
    return " | ".join(" ".join(target.names[item] for item in side) for side in sides)


@nemesis("partition-leader", "isolates the leader from all other nodes", "links")
def _partition_leader(target: Target, _rng: Random) -> Iterator[str]:
    leader = target.leader()
    yield _partition(target, [leader], target.others(leader))
    target.links.heal()


@nemesis("partition-follower", "isolates a follower from all other nodes", "links", nodes_min=2)
def _partition_follower(target: Target, rng: Random) -> Iterator[str]:
    one = rng.choice(target.others(target.leader()))
    yield _partition(target, [one], target.others(one))
    target.links.heal()


@nemesis("partition-halves", "splits the cluster into two random halves", "links")
def _partition_halves(target: Target, rng: Random) -> Iterator[str]:
    nodes = rng.sample(target.present, len(target.present))
    yield _partition(target, nodes[: len(nodes) // 2], nodes[len(nodes) // 2 :])
    target.links.heal()


@nemesis("partition-bridge", "splits the cluster into two halves that both reach one bridge node", "links")
def _partition_bridge(target: Target, rng: Random) -> Iterator[str]:
    bridge, *nodes = rng.sample(target.present, len(target.present))
    yield f"{_partition(target, nodes[: len(nodes) // 2], nodes[len(nodes) // 2 :])}, both reach {target.names[bridge]}"
    target.links.heal()


@nemesis("partition-oneway", "drops either all outgoing or all incoming peer traffic of the leader", "links")
def _partition_oneway(target: Target, rng: Random) -> Iterator[str]:
    leader = target.leader()
    name, mute = target.names[leader], rng.random() < 0.5
    for other in target.others(leader):
        target.links.cut(*((name, target.names[other]) if mute else (target.names[other], name)))
    others = " ".join(target.names[other] for other in target.others(leader))
    yield f"{name} cannot send to {others}" if mute else f"{others} cannot send to {name}"
    target.links.heal()


@nemesis("clients-cut", "makes one node unreachable for clients", "links")
def _clients_cut(target: Target, rng: Random) -> Iterator[str]:
    name = target.names[rng.choice(target.present)]
    target.links.reset("clients", name)
    yield name
    target.links.heal()


def _on_links(target: Target, rng: Random, change: Callable[[str, str], None]) -> str:
    """Apply ``change`` to all links from and to a random node, and return that node's name."""
    name = target.names[rng.choice(target.present)]
    for other in target.names:
        if other != name:
            change(name, other)
            change(other, name)
    return name


@nemesis("slow", "delays one node's peer traffic by 100 ms, with 50 ms of jitter", "links")
def _slow(target: Target, rng: Random) -> Iterator[str]:
    yield _on_links(target, rng, lambda source, to: target.links.slow(source, to, 100, 50))
    target.links.heal()


@nemesis("throttled", "limits one node's peer links to 64 kB/s", "links")
def _throttled(target: Target, rng: Random) -> Iterator[str]:
    yield _on_links(target, rng, lambda source, to: target.links.throttle(source, to, 64))
    target.links.heal()


@nemesis("lossy", "repeatedly breaks one node's peer connections", "links")
def _lossy(target: Target, rng: Random) -> Iterator[str]:
    yield _on_links(target, rng, lambda source, to: target.links.flaky(source, to, 50_000))
    target.links.heal()


# ---------------------------------------------------------------- processes
@nemesis("kill-leader", "kills the leader (SIGKILL) and restarts it", "processes")
def _kill_leader(target: Target, _rng: Random) -> Iterator[str]:
    leader = target.leader()
    target.kill(leader)
    yield target.names[leader]
    target.start(leader)


@nemesis("kill-follower", "kills a follower and restarts it", "processes", nodes_min=2)
def _kill_follower(target: Target, rng: Random) -> Iterator[str]:
    one = rng.choice(target.others(target.leader()))
    target.kill(one)
    yield target.names[one]
    target.start(one)


@nemesis("kill-all-shards", "kills all nodes of all shards at once; needs --shards", "processes", sharded=True)
@nemesis("kill-all", "kills all nodes at once and restarts them", "processes")
def _kill_all(target: Target, _rng: Random) -> Iterator[str]:
    nodes = target.present
    target.kill(*nodes)
    yield "all"
    for node in nodes:
        target.start(node)


@nemesis(
    "pause-leader", "pauses the leader (SIGSTOP) for longer than the election timeout and a lock's TTL", "processes"
)
def _pause_leader(target: Target, _rng: Random) -> Iterator[str]:
    leader = target.leader()
    target.pause(leader)
    yield target.names[leader]
    target.resume(leader)


@nemesis("pause-all-shards", "pauses all nodes of all shards at once; needs --shards", "processes", sharded=True)
@nemesis("pause-all", "pauses all nodes at once", "processes")
def _pause_all(target: Target, _rng: Random) -> Iterator[str]:
    paused = target.present
    for item in paused:
        target.pause(item)
    yield "all"
    for item in paused:
        target.resume(item)


@nemesis("restart", "performs a graceful rolling restart", "processes")
def _restart(target: Target, _rng: Random) -> Iterator[str]:
    for item in target.present:
        target.stop(item)
        target.start(item)
        target.heal()
    yield "all, in turn"


@nemesis("power-all-shards", "cuts the power of all shards at once; needs --shards", "power", sharded=True)
@nemesis("power", "cuts the power of all nodes at once, which discards unsynced writes", "power")
def _power(target: LocalCluster | ShardedTarget, _rng: Random) -> Iterator[str]:
    nodes = target.present
    target.cut_power()
    yield "all"
    for node in nodes:
        target.start(node)


# ---------------------------------------------------------------- clocks and disks
@nemesis("clock", "shifts one node's wall clock by up to a minute in either direction", "clock")
def _clock(target: LocalCluster, rng: Random) -> Iterator[str]:
    yield from _shift_clock(target, rng.choice(target.present), rng)


@nemesis("clock-leader", "shifts the wall clock of the leader, which decides when keys expire", "clock")
def _clock_leader(target: LocalCluster, rng: Random) -> Iterator[str]:
    yield from _shift_clock(target, target.leader(), rng)


def _shift_clock(target: LocalCluster, node: int, rng: Random) -> Iterator[str]:
    seconds = rng.choice((-60.0, -5.0, -0.3, 0.3, 5.0, 60.0))
    target.shift_clock(node, seconds)
    yield f"{target.names[node]} {seconds:+g} s"
    target.shift_clock(node, 0)


@nemesis("disk-slow", "adds 300 ms to each fsync on the leader, and 20 ms to each read and write of its tier", "disk")
def _disk_slow(target: LocalCluster, _rng: Random) -> Iterator[str]:
    leader = target.leader()
    target.disks[leader].inject("slow-sync 0.3")
    if target.tiers:
        target.tiers[leader].delay(0.02, 0.3)
    yield target.names[leader]
    target.disks[leader].heal()
    if target.tiers:
        target.tiers[leader].delay(0, 0)


@nemesis(
    "disk-failed",
    "fails the leader's next fsync; the node exits and is restarted on a working disk",
    "disk",
)
def _disk_failed(target: LocalCluster, _rng: Random) -> Iterator[str]:
    leader = target.leader()
    process = target.cluster.processes[leader]
    assert process is not None
    target.disks[leader].inject("EIO-sync")

    def has_exited() -> bool:
        with suppress(RaftKVError, OSError):  # the node dies before it replies
            target.execute(leader, "RAFT.SESSION", "OPEN")  # a write, without which an idle shard would never sync
        return process.poll() is not None

    wait_until(has_exited, "the node exits after its disk has failed", target.timeout_s)
    if process.returncode != EXIT_DISK:
        raise AssertionError(f"{target.names[leader]} exited with code {process.returncode} instead of {EXIT_DISK}")
    yield target.names[leader]
    target.disks[leader].heal()
    target.cluster.start(leader)


@nemesis(
    "flip",
    "flips a bit in the log of a stopped follower, which is then repaired from its peers",
    "disk",
    nodes_min=2,
)
def _flip(target: LocalCluster, rng: Random) -> Iterator[str]:
    one = rng.choice(target.others(target.leader()))
    target.cluster.kill(one)
    where = flip_bit(target.cluster.members[one].data, rng)
    yield f"{target.names[one]}: {where}"
    target.cluster.start(one)


def flip_bit(data: Path, rng: Random) -> str:
    """Flip a bit in the newest non-empty log segment and return a description of its location."""
    newest = max(
        (path for path in data.glob("log/*.wal") if path.read_bytes().rstrip(b"\0")), key=lambda item: item.name
    )
    content = bytearray(newest.read_bytes())
    offset = rng.randrange(len(content.rstrip(b"\0")) // 2, len(content.rstrip(b"\0")))
    content[offset] ^= 1 << rng.randrange(8)
    newest.write_bytes(content)
    return f"byte {offset} of {newest.name}"


@nemesis("wipe-leader", "restarts the leader with an empty data directory, then re-adds it", "members", nodes_min=3)
def _wipe_leader(target: LocalCluster, _rng: Random) -> Iterator[str]:
    yield from _wipe(target, target.leader())


@nemesis("wipe-follower", "restarts a follower with an empty data directory, then re-adds it", "members", nodes_min=3)
def _wipe_follower(target: LocalCluster, rng: Random) -> Iterator[str]:
    yield from _wipe(target, rng.choice(target.others(target.leader())))


def _wipe(target: LocalCluster, node: int) -> Iterator[str]:
    """Restart a member without its data. Its peers must keep it out until an operator removes it and adds it again."""
    name = target.names[node]
    target.wait_registered()
    target.replicate_eventual_writes(node)  # an eventual write may be lost with the only disk that has it
    target.wipe(node)
    target.start(node)

    def is_kept_out() -> bool:
        readiness = probe.readiness((LOOPBACK, target.cluster.http_ports[node]), tls=bool(tls.arguments()))
        return "wiped or replaced" in readiness.get("reason", "")

    wait_until(is_kept_out, f"the peers of {name} refuse its empty data directory", target.timeout_s)
    yield name
    target.remove(node)
    target.add(node)


@nemesis("old-disks-minority", "restarts a minority of followers on old copies of their disks", "disk", nodes_min=3)
def _old_disks_minority(target: LocalCluster, rng: Random) -> Iterator[str]:
    followers = target.others(target.leader())
    nodes = rng.sample(followers, rng.randint(1, max(1, len(followers) // 2)))
    old_disks.revert_minority(target, nodes, rng)
    yield " ".join(target.names[node] for node in nodes)


@nemesis(
    "old-disks-any",
    "restarts any subset of the nodes on old copies of their disks, while the clients wait",
    "disk",
    loses_writes=True,
)
def _old_disks_any(target: LocalCluster, rng: Random) -> Iterator[str]:
    members = rng.sample(target.present, len(target.present))
    count = rng.randint(1, len(members))
    absent = members[count:] if 2 * count > len(members) and rng.random() < 0.5 else []
    old_disks.revert_any(target, members[:count], absent, rng)
    old, down = (" ".join(target.names[node] for node in nodes) for nodes in (members[:count], absent))
    yield f"{old}, without {down} at first" if down else old


@nemesis("tier-flip", "flips bits in a running node's tier until it exits, and restarts it; needs --tier", "tier")
def _tier_flip(target: LocalCluster, rng: Random) -> Iterator[str]:
    node = rng.choice(target.present)
    name, process = target.names[node], target.cluster.processes[node]
    assert process is not None
    flipped, deadline = 0, time.monotonic() + FLIP_WITHIN_S
    while process.poll() is None and time.monotonic() < deadline:  # a bit may land in a deleted record
        flipped += target.tiers[node].flip_bits(rng)
        time.sleep(FLIP_EVERY_S)
    if process.poll() is None and not flipped:  # such as a shard without slots
        yield f"skipped: the tier of {name} has no files"
        return
    if (code := process.poll()) != EXIT_DISK:
        target.kill(node)  # otherwise the damage could end it during another fault
        outcome = "kept running" if code is None else f"exited with code {code} instead of {EXIT_DISK}"
        failure = DeadlineError if code is None else AssertionError
        raise failure(f"{name} {outcome} after {flipped} bits of its tier were flipped")
    yield f"{name}: {flipped} bits"
    target.start(node)


# ---------------------------------------------------------------- operator actions
@nemesis("upgrade", "performs a rolling restart to another version and back; needs --other", "versions")
def _upgrade(target: LocalCluster, _rng: Random) -> Iterator[str]:
    for item in target.present:
        target.restart(item, other=True)
    yield "all, in turn"
    for item in target.present:
        target.restart(item, other=False)


@nemesis("rolling-upgrade", "starts on --other, and upgrades one node at a time between the other faults", "upgrade")
def _rolling_upgrade(target: LocalCluster, rng: Random) -> Iterator[str]:
    """One step. :class:`chaos.run.upgrade.RollingUpgrade` says when the next is due."""
    node = rng.choice(target.on_other)
    if code := target.cluster.stop(node):
        raise AssertionError(f"{target.names[node]} exited with code {code} after SIGTERM")
    target.use_release(node, other=False)
    yield target.names[node]
    target.start(node)


@nemesis("members", "adds a node, then removes an old one, which restarts and stays reachable", "members")
def _members(target: LocalCluster, rng: Random) -> Iterator[str]:
    old = rng.choice(target.present)
    new = target.add()
    target.remove(old)
    target.kill(old)
    target.start(old)
    yield f"{target.names[new]} for {target.names[old]}"


@nemesis("members-replace", "replaces a member with a new node in one step; the old node stays reachable", "members")
def _members_replace(target: LocalCluster, rng: Random) -> Iterator[str]:
    old = rng.choice(target.present)
    yield f"{target.names[target.add(replaces=old)]} for {target.names[old]}"


@nemesis("members-rejoin", "removes a member and later adds it again with an empty data directory", "members")
def _members_rejoin(target: LocalCluster, rng: Random) -> Iterator[str]:
    if len(target.present) == 1:
        yield "skipped: the only member cannot be removed"
        return
    node = rng.choice(target.present)
    target.remove(node)
    yield target.names[node]
    target.add(node)


@nemesis("transfer", "transfers leadership ten times in a row", "commands")
def _transfer(target: Target, _rng: Random) -> Iterator[str]:
    done = 0
    for _ in range(10):
        try:
            target.execute(target.leader(), "RAFT.TRANSFER")
        except (RaftKVError, OSError):  # leadership has already moved
            continue
        done += 1
    yield f"{done} times"


@nemesis("snapshots", "makes every node write snapshots and compact its log repeatedly", "commands")
def _snapshots(target: Target, _rng: Random) -> Iterator[str]:
    written, deadline = 0, time.monotonic() + SNAPSHOTS_S
    for _ in range(5):
        for node in target.present:
            try:
                target.execute(node, "SAVE")
            except (RaftKVError, OSError):  # a snapshot is already in progress
                continue
            written += 1
        if time.monotonic() > deadline:
            break
    yield f"{written} of them"


# ---------------------------------------------------------------- shards
@nemesis(
    "rebalance",
    "adds a shard, moves the clients' slots and removes a shard, during the other faults; needs --shards",
    "shards",
    sharded=True,
)
def _rebalance(_target: Target, _rng: Random) -> Iterator[str]:
    """:mod:`chaos.run.rebalancer` moves slots all the time. This turn measures their effect without another fault."""
    yield "without another fault"


@nemesis(
    "balance",
    "makes the shards uneven and lets autopilot even them out, during the other faults; needs --shards",
    "shards",
    sharded=True,
)
def _balance(_target: Target, _rng: Random) -> Iterator[str]:
    yield "without another fault"


@nemesis("partition-shard", "isolates one shard from the other shards; needs --shards", "links", sharded=True)
def _partition_shard(target: ShardedTarget, rng: Random) -> Iterator[str]:
    names = rng.choice(target.shards).names
    inside = [node for node in target.present if target.names[node] in names]
    yield _partition(target, inside, [node for node in target.present if node not in inside])
    target.links.heal()
