"""Network, process, disk and clock faults. Each function injects one fault and schedules its end."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from random import Random
from typing import Final, NamedTuple

from chaos.disk import Disk, LostDirectory
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from persistence.records import CLEAR, COMPACT
from persistence.segment import DATA_START, decode_segment_header, segment_number, walk
from raftkv.machine.alarms import NOSPACE, clear_command, raise_command

STALL_S: Final = 3.0
"""The duration of a sync on a stalled disk, which exceeds the leader's stall timeout."""
ALARM_STEP_S: Final = 0.3
"""The interval between attempts to clear an alarm."""


class InjectedFault(NamedTuple):
    """A description of an injected fault."""

    text: str
    nodes: tuple[str, ...] = ()
    """The nodes that the fault hit immediately."""


Fault = Callable[[SimCluster, Random], InjectedFault | None]
"""Injects a fault and describes it, or returns None if the fault is not possible right now."""


def _duration(rng: Random) -> float:
    return rng.choice((0.1, 0.5, 1.0, 2.0, 4.0)) * (0.5 + rng.random())


def _pair(world: SimCluster, rng: Random) -> tuple[str, str]:
    a, b = rng.sample(world.ids, 2)
    return a, b


def cut_off(world: SimCluster, group: list[str], seconds: float) -> None:
    """Cut all links between ``group`` and the others, both ways."""
    pairs = [(a, b) for a in group for b in world.ids if b not in group]
    for a, b in pairs:
        world.network.cut(a, b)
        world.network.cut(b, a)
        world.scheduler.after(seconds, world.network.heal, a, b)
        world.scheduler.after(seconds, world.network.heal, b, a)


def partition(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Partition a random minority from the rest."""
    group = rng.sample(world.ids, rng.randrange(1, len(world.ids) // 2 + 1))
    seconds = _duration(rng)
    cut_off(world, group, seconds)
    return InjectedFault(f"{','.join(group)} cut off for {seconds:.1f} s", tuple(group))


def isolate_leader(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Isolate the leader."""
    leader = world.leader()
    if leader is None:
        return None
    seconds = _duration(rng)
    cut_off(world, [leader.id], seconds)
    return InjectedFault(f"leader {leader.id} cut off for {seconds:.1f} s", (leader.id,))


def minority_leader(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Partition the leader with a minority of followers, so that entries they acknowledge are later overwritten."""
    leader = world.leader()
    if leader is None:
        return None
    others = [item for item in world.ids if item != leader.id]
    group = [leader.id, *rng.sample(others, max(0, (len(world.ids) - 1) // 2 - 1))]
    seconds = 0.8 + rng.random()
    cut_off(world, group, seconds)
    return InjectedFault(f"{','.join(group)} cut off for {seconds:.1f} s", tuple(group))


def isolate_follower(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Isolate one follower. The other nodes keep their leader."""
    leader = world.leader()
    if leader is None or not world.network.is_fully_connected:
        return None
    victim = rng.choice([item for item in world.ids if item != leader.id])
    seconds = 1.0 + 3.0 * rng.random()
    cut_off(world, [victim], seconds)
    return InjectedFault(f"follower {victim} cut off for {seconds:.1f} s", (victim,))


def deaf_follower(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Block the traffic from the leader to one follower. Messages from that follower still get through."""
    leader = world.leader()
    if leader is None or not world.network.is_fully_connected:
        return None
    victim = rng.choice([item for item in world.ids if item != leader.id])
    seconds = 1.0 + 3.0 * rng.random()
    world.network.cut(leader.id, victim)
    world.scheduler.after(seconds, world.network.heal, leader.id, victim)
    return InjectedFault(f"{victim} receives nothing from {leader.id} for {seconds:.1f} s", (victim,))


def one_way(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Cut one direction between two nodes."""
    a, b = _pair(world, rng)
    seconds = _duration(rng)
    world.network.cut(a, b)
    world.scheduler.after(seconds, world.network.heal, a, b)
    return InjectedFault(f"{a} to {b} cut for {seconds:.1f} s", (a, b))


def break_(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Reset one connection, which is then redialled."""
    a, b = _pair(world, rng)
    world.network.break_link(world.network.links[a, b])
    return InjectedFault(f"connection {a} to {b}", (a, b))


def half_open(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Make one connection silently drop everything until its sender notices."""
    a, b = _pair(world, rng)
    seconds = _duration(rng)
    world.network.half_open(world.network.links[a, b], seconds)
    return InjectedFault(f"{a} to {b}, detected after {seconds:.1f} s", (a, b))


def slow_link(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Multiply the latency of one connection."""
    a, b = _pair(world, rng)
    link = world.network.links[a, b]
    link.slow = rng.choice((5.0, 20.0, 100.0))

    def end() -> None:
        link.slow = 1.0

    world.scheduler.after(_duration(rng), end)
    return InjectedFault(f"{a} to {b} {link.slow:.0f} times slower", (a, b))


def _crash(world: SimCluster, member: SimMember, rng: Random, *, power: bool) -> InjectedFault | None:
    if not member.up:
        return None
    world.crash(member, power=power)
    world.plan_restart(member, _duration(rng))
    return InjectedFault(member.id, (member.id,))


def kill(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Kill a process. Its unsynced writes survive."""
    return _crash(world, world.members[rng.choice(world.ids)], rng, power=False)


def power(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Cut the power of one node."""
    return _crash(world, world.members[rng.choice(world.ids)], rng, power=True)


def kill_leader(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Kill the leader or cut its power."""
    leader = world.leader()
    return _crash(world, leader, rng, power=rng.random() < 0.5) if leader else None


def power_all(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Cut the power of a majority, or of all nodes, at the same moment."""
    victims = rng.sample(world.ids, rng.randrange(len(world.ids) // 2 + 1, len(world.ids) + 1))
    done = [
        fault.text for victim in victims if (fault := _crash(world, world.members[victim], rng, power=True)) is not None
    ]
    return InjectedFault(" ".join(done), tuple(done)) if done else None


def lose_unsynced(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Cut the power of a node while only a bare majority has the latest entries. Often the rest of that majority is then
    cut off, so that the node meets only those that lack them.
    """
    leader = world.leader()
    if leader is None:
        return None
    lagging = rng.sample([item for item in world.ids if item != leader.id], len(world.ids) // 2)
    victim, *holders = rng.sample([item for item in world.ids if item not in lagging], len(world.ids) - len(lagging))

    def cut_power() -> None:
        members = world.members_in_use()
        if world.storming and all(member.up and not member.replica.may_lack_entries for member in members):
            world.crash(world.members[victim], power=True)
            world.plan_restart(world.members[victim], 0.2)
            if rng.random() < 0.6:
                cut_off(world, holders, 2.0 + 3.0 * rng.random())

    for other in lagging:
        world.network.half_open(world.network.links[leader.id, other], 0.3)
    world.scheduler.after(0.3, cut_power)
    return InjectedFault(f"{victim}, after {','.join(lagging)} fell behind", tuple(lagging))


def power_at_operation(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Cut the power of one node during one of its next file operations."""
    member = world.members[rng.choice(world.ids)]
    if not member.up or member.disk.armed:
        return None
    at = rng.randrange(1, 30)
    member.disk.arm(at)
    return InjectedFault(f"{member.id} at its {at}th file operation from now")


def disk_full(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Fill one node's disk, which must halt it. Later, free the space and restart the node."""
    member = world.members[rng.choice(world.ids)]
    if not member.up or member.disk.full:
        return None
    member.disk.full = member.disk_faulted = True

    def end() -> None:
        member.disk.full = False
        if member.up:
            world.crash(member, power=False)
            world.plan_restart(member, 0.2)

    world.scheduler.after(_duration(rng), end)
    return InjectedFault(member.id, (member.id,))


def _steady_voter(world: SimCluster, rng: Random) -> SimMember | None:
    """Return a random voter that can safely lose its data. Return None if the cluster is unhealthy or changing, or if
    any node's disk is already corrupt.
    """
    if any(member.corrupted or not member.registers for member in world.members.values()):
        return None
    voters = world.operator.steady_voters()
    return world.members[rng.choice(voters)] if voters else None


def rot(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Flip one bit in a voter's newest snapshot, while the node is down or running."""
    member = _steady_voter(world, rng)
    if member is None or not any(map(_is_snapshot, member.disk.names)):
        return None
    stopped = rng.random() < 0.7
    if stopped:
        world.crash(member, power=rng.random() < 0.5)
        world.plan_restart(member, 0.2 + rng.random())
    name = max(filter(_is_snapshot, member.disk.names), default="")
    if not name:
        return None
    member.disk.flip(name)
    member.corrupted = True
    if not stopped:
        world.plan_crash(member, 3.0 * rng.random())
    return InjectedFault(f"{member.id} {name}{'' if stopped else ', while it runs'}", (member.id,))


def _is_snapshot(path: str) -> bool:
    return path.startswith("data/snapshots/") and path.endswith(".snap")


def rot_log(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Flip one bit in a voter's log, while the node is down or running.

    The records written by the last sync are never chosen, because recovery cannot tell corruption in them from a torn
    write.
    """
    member = _steady_voter(world, rng)
    if member is None:
        return None
    stopped = rng.random() < 0.5
    if stopped:
        world.crash(member, power=rng.random() < 0.5)
        world.plan_restart(member, 0.2 + rng.random())
    ranges = list(_synced_ranges(member.disk))
    if not ranges:
        return None
    path, begin, end = rng.choice(ranges)
    offset = rng.randrange(begin, end)
    member.disk.flip(path, offset)
    member.corrupted = True
    if not stopped:
        world.plan_crash(member, 3.0 * rng.random())
    return InjectedFault(f"{member.id} {path} at {offset}{'' if stopped else ', while it runs'}", (member.id,))


def _synced_ranges(disk: Disk) -> Iterator[tuple[str, int, int]]:
    """Yield the (file, start, end) byte ranges of the log in which recovery can tell corruption from a torn write.

    These ranges are durable, and later data in the log proves that they were synced. The records of the last sync have
    no such proof, and are excluded.
    """
    live = {number: name for name in disk.listdir("data/log") if (number := segment_number(name)) is not None}
    if not live:
        return
    for number in range(_oldest_needed(disk, f"data/log/{live[max(live)]}", max(live)), max(live) + 1):
        path = f"data/log/{live[number]}"
        content = memoryview(bytes(disk.names[path].durable))
        header = decode_segment_header(content[:DATA_START], path, number)
        records = list(walk(content, header.marker))
        end = records[-1].end if records else DATA_START
        if records and number == max(live):
            end = records[-1].round_start
        if end > DATA_START:
            yield path, DATA_START, end


def _oldest_needed(disk: Disk, path: str, number: int) -> int:
    content = bytes(disk.names[path].content)
    header = decode_segment_header(content[:DATA_START], path, number)
    records = walk(memoryview(content), header.marker)
    return max([header.first_segment, *(record.term for record in records if record.kind in (CLEAR, COMPACT))])


def lose_log(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Restart a voter without its log, and usually without its snapshots, but with its identity file.

    This models deleted files or a missing mount. The old log may reappear later.
    """
    member = _steady_voter(world, rng)
    if member is None:
        return None
    world.crash(member, power=rng.random() < 0.5)
    world.plan_restart(member, 0.2 + rng.random())
    gone = ["data/log"] + ["data/snapshots"] * (rng.random() < 0.7)
    log, *_ = [member.disk.lose(path) for path in gone]
    member.corrupted = True
    if rng.random() < 0.5:
        world.scheduler.after(2.0 + 4.0 * rng.random(), _put_back, world, member, log)
    return InjectedFault(f"{member.id} {' '.join(gone)}", (member.id,))


def _put_back(world: SimCluster, member: SimMember, log: LostDirectory) -> None:
    """Restart ``member`` with the outdated ``log`` directory that :func:`lose_log` removed, as if a missing mount had
    come back. Do nothing unless the cluster is healthy.
    """
    if member.id in world.operator.steady_voters() and not any(member.corrupted for member in world.members.values()):
        world.crash(member, power=False)
        world.plan_restart(member, 0.3)
        member.disk.put_back(log)
        member.corrupted = True
        world.note("put back", member.id, log.path)


def _slow_down(member: SimMember, factor: float, seconds: float) -> None:
    def end() -> None:
        member.slow_disk = 1.0

    member.slow_disk = factor
    member.scheduler.after(seconds, end)


def slow_disk(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Slow down the syncs of one node."""
    member = world.members[rng.choice(world.ids)]
    _slow_down(member, rng.choice((10.0, 100.0, 500.0)), _duration(rng))
    return InjectedFault(f"{member.id} {member.slow_disk:.0f} times slower", (member.id,))


def stalled_disk(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Make the syncs of one node, usually the leader, take seconds. A stalled leader must transfer leadership."""
    leader = world.leader()
    member = leader if leader is not None and rng.random() < 0.7 else world.members[rng.choice(world.ids)]
    _slow_down(member, STALL_S / world.profile.fsync_s, _duration(rng))
    return InjectedFault(f"{member.id}: {STALL_S:.0f} s for a sync", (member.id,))


def alarm(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Raise a NOSPACE alarm for a node and clear it later. Writes that need space are refused in between."""
    leader, node = world.leader(), rng.choice(world.ids)
    if leader is None:
        return None
    until = world.scheduler.now + _duration(rng)
    leader.alarm(raise_command(node, NOSPACE, "the simulation says so"))

    def clear() -> None:
        now = world.leader()
        over = not world.storming or world.scheduler.now >= until
        if over and now is not None:
            now.alarm(clear_command(node, NOSPACE))
        if not over or world.storming or now is None or now.machine.alarms.nospace_alarm(node) is not None:
            world.scheduler.after(ALARM_STEP_S, clear)

    clear()
    return InjectedFault(f"{node}, raised by {leader.id}", (leader.id,))


def clock_jump(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Make one node's wall clock jump."""
    member = world.members[rng.choice(world.ids)]
    jump_ms = rng.choice((-60_000, -1000, 1000, 60_000, 3_600_000))
    member.wall_offset_ms += jump_ms
    return InjectedFault(f"{member.id} by {jump_ms} ms", (member.id,))


def transfer(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Transfer leadership, preferably to a recent leader."""
    leader = world.leader()
    if leader is None:
        return None
    earlier = [item for item in list(world.checks.leaders.values())[-3:] if item != leader.id]
    target = rng.choice(earlier or [item for item in world.ids if item != leader.id])
    leader.transfer_leadership(target)
    return InjectedFault(f"{leader.id} to {target}", (leader.id,))


def deaf_transfer(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Transfer leadership, then cut the old leader's inbound links, so that the old leader never hears that it was
    deposed.
    """
    leader = world.leader()
    if leader is None:
        return None
    others = [item for item in world.ids if item != leader.id]
    target = world.members[rng.choice(others)]
    if not target.up:
        return None
    election, seconds = target.replica.election, 0.5 + rng.random()
    begun, give_up = election.elections, world.scheduler.now + world.timing.election_max_s

    def watch() -> None:
        if election.elections > begun:
            for other in others:
                world.network.cut(other, leader.id)
                world.scheduler.after(seconds, world.network.heal, other, leader.id)
        elif world.scheduler.now < give_up:
            world.scheduler.after(0.0002, watch)

    leader.transfer_leadership(target.id)
    watch()
    return InjectedFault(f"{leader.id} to {target.id}, then receives nothing for {seconds:.1f} s", (leader.id,))


def slow_leader(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Test the leader lease under clock drift. Give the leader the slowest allowed clock and the other nodes the
    fastest, then isolate the leader right after it renews its lease.
    """
    leader = world.leader()
    if leader is None or not world.network.is_fully_connected:
        return None
    for member in world.members.values():
        member.run_clock(1.0 + world.profile.clock_rate * (-1 if member is leader else 1))
    lease, seconds = leader.replica.reads.lease, (1.5 + rng.random()) * world.timing.election_min_s
    known = lease.until

    def watch() -> None:
        if lease.until > known:
            cut_off(world, [leader.id], seconds)
        elif lease.is_valid:
            world.scheduler.after(0.0005, watch)

    watch()
    return InjectedFault(f"{leader.id} at its next lease, cut off for {seconds:.1f} s", (leader.id,))


def forgetful_voter(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Test that restarted voters do not help elect a new leader while the old leader's lease is valid.

    One follower stops hearing from the leader. Around the time its election timer expires, the leader is isolated and
    the other followers are restarted, so they forget their recent contact with the leader. Until then clients only
    read, so that the first follower's log stays up to date enough to win votes.
    """
    leader = world.leader()
    if leader is None or not world.network.is_fully_connected:
        return None
    candidate, *voters = rng.sample([item for item in world.ids if item != leader.id], len(world.ids) - 1)
    patience_s = world.timing.election_min_s
    strike_s = 0.3 + patience_s * (0.4 + 0.4 * rng.random())
    world.read_only_until = world.scheduler.now + strike_s

    def deafen() -> None:
        world.network.cut(leader.id, candidate)
        world.scheduler.after(2 * patience_s, world.network.heal, leader.id, candidate)

    def strike() -> None:
        cut_off(world, [leader.id], 2 * patience_s)
        for voter in voters:
            if world.members[voter].up:
                world.crash(world.members[voter], power=False)
                world.plan_restart(world.members[voter], 0.02)

    world.scheduler.after(0.3, deafen)
    world.scheduler.after(strike_s, strike)
    return InjectedFault(
        f"{leader.id} cannot reach {candidate}, then is cut off; {','.join(voters)} restart", (leader.id, *voters)
    )


def pause(world: SimCluster, rng: Random) -> InjectedFault | None:
    """Pause a process while its clock keeps running."""
    member = world.members[rng.choice(world.ids)]
    seconds = rng.choice((0.1, 0.35, 0.45, 1.0)) * (0.9 + 0.2 * rng.random())
    member.charge(seconds)
    return InjectedFault(f"{member.id} for {seconds:.2f} s", (member.id,))


BASIC_FAULTS: Final[dict[str, Fault]] = {
    "partition": partition,
    "isolate_leader": isolate_leader,
    "minority_leader": minority_leader,
    "isolate_follower": isolate_follower,
    "deaf_follower": deaf_follower,
    "one_way": one_way,
    "break": break_,
    "half_open": half_open,
    "slow_link": slow_link,
    "kill": kill,
    "power": power,
    "kill_leader": kill_leader,
    "power_all": power_all,
    "lose_unsynced": lose_unsynced,
    "power_at_operation": power_at_operation,
    "disk_full": disk_full,
    "rot": rot,
    "rot_log": rot_log,
    "lose_log": lose_log,
    "slow_disk": slow_disk,
    "stalled_disk": stalled_disk,
    "alarm": alarm,
    "clock_jump": clock_jump,
    "transfer": transfer,
    "deaf_transfer": deaf_transfer,
    "slow_leader": slow_leader,
    "forgetful_voter": forgetful_voter,
    "pause": pause,
}
