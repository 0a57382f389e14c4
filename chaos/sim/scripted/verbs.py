"""The verbs of golden scripts (:mod:`chaos.sim.script`), one function each."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Final
from unittest import mock

from chaos.disk import LostDirectory
from chaos.sim.faults.guards import GUARDS, switched_off
from chaos.sim.scripted.cluster import PROFILE, InFlight, ScriptedCluster, ScriptedMember, counted, entry_text
from persistence.segment import DATA_START
from raftkv.consensus import replication
from raftkv.consensus.core import Timing
from raftkv.consensus.snapshots import sender
from raftkv.replicator import Add, Promote, Remove

QUIET_S: Final = 0.025
"""``settle`` ends after this long without a message, by which time every node has ticked."""
SETTLE_ROUNDS_MAX: Final = 400
STEP_S: Final = 0.01
RUN_STEP_S: Final = 0.1
DISTANT_S: Final = 0.04
LIMITS: Final = {"batch": (replication, "APPEND_ENTRIES_MAX"), "chunk": (sender, "CHUNK_BYTES")}
ELECTIONS: Final = frozenset({"pre-vote", "pre-vote-granted", "request-vote", "vote", "restarted-vote", "term-notice"})
ELECTION_ATTEMPTS: Final = 4
"""``elect`` retries, because voters may still have leader contact or the candidate's term may be stale."""
CAMPAIGN: Final = frozenset({"pre-vote", "request-vote"})


class ScriptError(Exception):
    """An error in the script itself, such as selecting a message that does not exist, rather than in the code under
    test.
    """


@dataclass(slots=True)
class Arguments:
    """The positional arguments and ``name=value`` options of a verb."""

    words: list[str] = field(default_factory=list)
    options: dict[str, str] = field(default_factory=dict)


Verb = Callable[["Script", Arguments], "list[str] | None"]
VERBS: Final[dict[str, Verb]] = {}


def verb(function: Verb) -> Verb:
    """Register ``function`` as a script command of the same name. If the function returns lines, they are printed
    instead of the usual report of what changed in the cluster.
    """
    VERBS[function.__name__.rstrip("_")] = function
    return function


class Script:
    """The state of a running script."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.lost: dict[str, list[LostDirectory]] = {}
        """The lost directories that ``remount`` can restore, by node."""
        self._stage: ScriptedCluster | None = None

    # -- what verbs use
    @property
    def stage(self) -> ScriptedCluster:
        """The cluster that the script drives. Raises ScriptError if the script has not created it yet with the
        ``cluster`` command.
        """
        if self._stage is None:
            raise ScriptError("a script must begin with 'cluster'")
        return self._stage

    @stage.setter
    def stage(self, stage: ScriptedCluster) -> None:
        self._stage = stage

    def node(self, arguments: Arguments) -> ScriptedMember:
        """Consume the next argument and return the running node that it names."""
        name = arguments.words.pop(0) if arguments.words else ""
        member = self.stage.members.get(name)
        if member is None or not member.up:
            raise ScriptError(f"{name!r} is not a running node; the nodes are {', '.join(self.stage.members)}")
        return member

    def crashed_node(self, arguments: Arguments) -> ScriptedMember:
        """Return the crashed node that the first argument names."""
        member = self.stage.members[arguments.words[0]]
        if member.up:
            raise ScriptError(f"{member.id} is running; crash it first")
        return member

    def nodes(self, names: list[str]) -> list[ScriptedMember]:
        """Return the running nodes among ``names``, or all running nodes if ``names`` is empty."""
        unknown = [name for name in names if name not in self.stage.members]
        if unknown:
            raise ScriptError(f"unknown node {', '.join(unknown)}; the nodes are {', '.join(self.stage.members)}")
        chosen = names or list(self.stage.members)
        return [self.stage.members[name] for name in chosen if self.stage.members[name].up]

    def choose(self, arguments: Arguments) -> list[InFlight]:
        """Return the messages that the arguments select (see :mod:`chaos.sim.script`)."""
        held = "held" in arguments.words
        found = [flight for flight in self.stage.network.flights if flight.held == held]
        for word in arguments.words:
            if "->" in word:
                source, target = (side.split(",") for side in word.split("->"))
                found = [flight for flight in found if _named(flight.source, source) and _named(flight.target, target)]
            elif word not in ("held", "last"):
                found = [flight for flight in found if flight.kind == word]
        if "last" in arguments.words:
            found = found[-1:]
        if "nth" in arguments.options:
            number = int(arguments.options["nth"])
            found = found[number - 1 : number]
        if not found:
            raise ScriptError(f"no such message; in flight: {counted(map(str, self.stage.network.flights))}")
        return found

    def elapse(self, members: list[ScriptedMember], seconds: float) -> None:
        """Advance these nodes' clocks in small steps, so that none gets far ahead."""
        while seconds > 0:
            for member in members:
                if member.up:
                    member.clock.run(min(STEP_S, seconds))
            self.stage.settle()
            seconds = round(seconds - STEP_S, 6)

    def campaign(self, member: ScriptedMember) -> None:
        """Advance the node's clock until it requests votes."""
        sent = self.stage.sent
        before = len(sent)
        end = member.clock.now + 3 * self.stage.timing.election_max_s
        while not any(flight.kind in CAMPAIGN and flight.source == member.id for flight in sent[before:]):
            if not member.up or member.clock.now > end:  # a crashed node's clock does not advance
                raise ScriptError(f"{member.id} did not start an election: {member.state()}")
            self.elapse([member], STEP_S)

    def change(self, arguments: Arguments, make: Callable[[str], Add | Promote | Remove]) -> None:
        """Ask the first named node for a membership change of the second."""
        self.stage.change(self.node(arguments).id, make(arguments.words[0]))

    def deliver_votes(self, member: ScriptedMember, voters: list[str]) -> None:
        """Deliver the election messages between the candidate and these voters."""
        while True:
            pairs = {pair for voter in voters for pair in ((member.id, voter), (voter, member.id))}
            flights = self.stage.network.flights
            messages = [
                flight for flight in flights if flight.kind in ELECTIONS and (flight.source, flight.target) in pairs
            ]
            messages = [flight for flight in messages if not flight.held]
            if not messages:
                return
            self.stage.deliver(messages[0])

    def flush(self, members: list[ScriptedMember]) -> None:
        """Deliver messages between these nodes until the network is quiet."""
        names = {member.id for member in members}

        def in_flight() -> list[InFlight]:
            flights = [flight for flight in self.stage.network.flights if not flight.held]
            return [flight for flight in flights if flight.source in names and flight.target in names]

        for _ in range(SETTLE_ROUNDS_MAX):
            if not in_flight():
                self.elapse(members, QUIET_S)
                if not in_flight():
                    return
            for flight in in_flight():
                if flight in self.stage.network.flights:  # it may have been dropped when a node crashed
                    self.stage.deliver(flight)
        raise ScriptError("the network did not become quiet")


def _named(node: str, names: list[str]) -> bool:
    return node in names or "*" in names


# ------------------------------------------------------------ the cluster
@verb
def off(script: Script, arguments: Arguments) -> list[str]:
    """``off GUARD...``: disable guards (:mod:`chaos.sim.faults.guards`) for this script. Must precede ``cluster``."""
    script.stack.enter_context(switched_off(arguments.words))
    return [f"without {name}: {GUARDS[name].stops}" for name in arguments.words]


@verb
def cluster(script: Script, arguments: Arguments) -> None:
    """``cluster nodes=3 [lease] [disks] [distant] [batch=1] [chunk=99]``: start n1, n2, n3... on empty disks. ``lease``
    enables read leases and ``disks`` registers disk ids. ``distant`` nodes know each other's version and round-trip
    time, so they overlap read rounds and use follower reads. ``batch`` limits the entries per append, and ``chunk`` the
    bytes per snapshot chunk.
    """
    for name, (owner, attribute) in LIMITS.items():
        if name in arguments.options:
            limit = int(arguments.options[name])
            script.stack.enter_context(mock.patch.object(owner, attribute, limit))
    timing = Timing(read_lease="lease" in arguments.words)
    profile = replace(PROFILE, round_trip_s=DISTANT_S if "distant" in arguments.words else 0.0)
    nodes = int(arguments.options["nodes"])
    script.stage = ScriptedCluster(nodes, disks="disks" in arguments.words, timing=timing, profile=profile)


@verb
def partition(script: Script, arguments: Arguments) -> None:
    """``partition n1 n2 | n3``: block traffic between the sides, losing the messages in flight between them. A node
    named on two sides is connected to both.
    """
    sides = [side.split() for side in " ".join(arguments.words).split("|")]
    script.nodes([name for side in sides for name in side])
    script.stage.network.partition(sides)
    script.stage.settle()


@verb
def heal(script: Script, _arguments: Arguments) -> None:
    """``heal``: remove the partition."""
    script.stage.network.partition([])
    script.stage.settle()


@verb
def crash(script: Script, arguments: Arguments) -> None:
    """``crash n1 [power]``: kill the process. With ``power``, its disk also loses all unsynced data."""
    script.node(arguments).crash(power="power" in arguments.words)
    script.stage.settle()


@verb
def restart(script: Script, arguments: Arguments) -> None:
    """``restart n1``: recover a crashed node from its disk, and reconnect it."""
    script.crashed_node(arguments).start()
    script.stage.settle()


@verb
def damage(script: Script, arguments: Arguments) -> list[str]:
    """``damage n1 OFFSET``: flip a bit in a crashed node's partially received snapshot."""
    name, offset = arguments.words
    member = script.stage.members[name]
    parts = [item for item in member.disk.listdir("data/snapshots") if item.endswith(".part")]
    if member.up or not parts:
        raise ScriptError(f"{name} is running, or has no partial snapshot")
    member.disk.flip(f"data/snapshots/{parts[0]}", int(offset), 0)
    return [
        f"{name}'s partial snapshot {int(parts[0].split('-')[1])}/{int(parts[0].split('-')[2])} is corrupted at offset {offset}"
    ]


@verb
def wipe(script: Script, arguments: Arguments) -> None:
    """``wipe n1 [joins]``: replace a crashed node's disk with an empty one. The node restarts as a bootstrap member, or
    with ``joins`` waits to be added.
    """
    member = script.crashed_node(arguments)
    joins = "joins" in arguments.words
    member.replace_disk(joins=joins)
    member.wiped = not joins


@verb
def rot(script: Script, arguments: Arguments) -> None:
    """``rot n1``: corrupt the first log record of a crashed node. Its next start detects the corruption."""
    member = script.crashed_node(arguments)
    oldest = min(path for path in member.disk.names if path.startswith("data/log/") and path.endswith(".wal"))
    member.disk.flip(oldest, DATA_START + 8, 0)


@verb
def lose(script: Script, arguments: Arguments) -> None:
    """``lose n1``: remove a crashed node's log and snapshots, but keep its identity."""
    member = script.crashed_node(arguments)
    script.lost[member.id] = [member.disk.lose(path) for path in ("data/log", "data/snapshots")]


@verb
def remount(script: Script, arguments: Arguments) -> None:
    """``remount n1``: restore the directories that a crashed node lost, replacing its current ones."""
    member = script.stage.members[arguments.words[0]]
    if member.up or member.id not in script.lost:
        raise ScriptError(f"{member.id} is running, or has no lost directories")
    for directory in script.lost.pop(member.id):
        member.disk.put_back(directory)


@verb
def stall(script: Script, arguments: Arguments) -> None:
    """``stall n1``: stop n1's log syncs from completing on their own. Term and vote are still synced."""
    script.node(arguments).stalled = True


@verb
def sync(script: Script, arguments: Arguments) -> None:
    """``sync n1``: complete n1's sync in progress. Writes made after it began wait for the next sync."""
    member = script.node(arguments)
    if not member.sync():
        raise ScriptError(f"no sync is in progress on {member.id}")
    script.stage.settle()


@verb
def unstall(script: Script, arguments: Arguments) -> None:
    """``unstall n1``: complete n1's sync in progress, and let later syncs complete on their own."""
    member = script.node(arguments)
    member.stalled = False
    while member.sync():
        script.stage.settle()


# ------------------------------------------------------------ time
@verb
def advance(script: Script, arguments: Arguments) -> None:
    """``advance [n1...] MS``: advance the clocks of these nodes, or of all nodes, without delivering messages."""
    milliseconds = int(arguments.words.pop())
    script.elapse(script.nodes(arguments.words), milliseconds / 1000)


@verb
def run(script: Script, arguments: Arguments) -> list[str]:
    """``run MS``: run for about this many milliseconds, promptly delivering all messages that are not held.

    Prints only states and replies.
    """
    members = script.nodes([])
    end = members[0].clock.now + int(arguments.words.pop()) / 1000
    while members[0].clock.now < end:
        script.elapse(members, RUN_STEP_S)
        script.flush(members)
    return script.stage.report(messages=False)


@verb
def campaign(script: Script, arguments: Arguments) -> None:
    """``campaign n1``: advance n1's clock until its election timeout makes it request votes."""
    script.campaign(script.node(arguments))


@verb
def settle(script: Script, arguments: Arguments) -> list[str]:
    """``settle [n1...]``: deliver all unheld messages between these nodes, or all nodes, until none are left.

    The nodes' clocks advance slightly. Prints only states and replies.
    """
    script.flush(script.nodes(arguments.words))
    return script.stage.report(messages=False)


@verb
def elect(script: Script, arguments: Arguments) -> list[str]:
    """``elect n1 [n2...]``: make n1 campaign and the named nodes (or all) vote. Delivers only election messages."""
    member = script.node(arguments)
    voters = [node for node in script.nodes(arguments.words) if node is not member]
    for _ in range(ELECTION_ATTEMPTS):
        script.campaign(member)
        script.deliver_votes(member, [member.id for member in voters])
        if member.replica.core.is_leader:
            return script.stage.report(messages=False)
        script.elapse(voters, script.stage.timing.election_min_s + 0.001)
    raise ScriptError(f"{member.id} was not elected: {member.state()}")


# ------------------------------------------------------------ messages
@verb
def deliver(script: Script, arguments: Arguments) -> list[str]:
    """``deliver MESSAGES``: deliver the messages in the order in which they were sent."""
    lines = script.stage.report()
    for flight in script.choose(arguments):
        lines.append(f"{flight.source} => {str(flight).split(' -> ')[1]}")
        script.stage.deliver(flight)
        lines += [f"  {line}" for line in script.stage.report()]
    return lines


@verb
def drop(script: Script, arguments: Arguments) -> list[str]:
    """``drop MESSAGES``: discard the messages."""
    found = script.choose(arguments)
    script.stage.network.flights = [flight for flight in script.stage.network.flights if flight not in found]
    return counted(f"lost: {flight}" for flight in found)


@verb
def hold(script: Script, arguments: Arguments) -> list[str]:
    """``hold MESSAGES``: delay the messages until a verb selects them with ``held``."""
    found = script.choose(arguments)
    for flight in found:
        flight.held = True
    return counted(f"held: {flight}" for flight in found)


@verb
def duplicate(script: Script, arguments: Arguments) -> list[str]:
    """``duplicate MESSAGES``: add a held copy of each message."""
    found = script.choose(arguments)
    script.stage.network.flights += [
        InFlight(flight.source, flight.target, flight.message, held=True) for flight in found
    ]
    return counted(f"duplicate held: {flight}" for flight in found)


@verb
def flights(script: Script, _arguments: Arguments) -> list[str]:
    """``flights``: list the messages in flight."""
    return counted(f"{flight} (held)" if flight.held else str(flight) for flight in script.stage.network.flights) or [
        "none"
    ]


# ------------------------------------------------------------ clients
@verb
def propose(script: Script, arguments: Arguments) -> None:
    """``propose n1 SET x 1 [session=NAME seq=2]``: send n1 a write. The reply is printed when it arrives."""
    options = arguments.options
    node = script.node(arguments)
    script.stage.propose(node.id, arguments.words, options.get("session", ""), int(options.get("seq", "0")))


@verb
def open_(script: Script, arguments: Arguments) -> None:
    """``open n1 NAME``: open a client session on n1."""
    script.stage.open_session(script.node(arguments).id, arguments.words[0])


@verb
def read(script: Script, arguments: Arguments) -> None:
    """``read n1 GET x``: send n1 a linearizable read. The reply is printed when it arrives."""
    script.stage.read(script.node(arguments).id, arguments.words)


@verb
def peek(script: Script, arguments: Arguments) -> list[str]:
    """``peek n1 GET x``: read n1's local state, with no consistency guarantee."""
    return [script.stage.peek(script.node(arguments).id, arguments.words)]


# ------------------------------------------------------------ nodes
@verb
def transfer(script: Script, arguments: Arguments) -> None:
    """``transfer n1 n2``: ask n1 to transfer leadership to n2. It keeps trying as its clock advances."""
    leader, target = script.node(arguments), script.node(arguments)
    script.stage.transfer(leader.id, target.id)


@verb
def snapshot(script: Script, arguments: Arguments) -> list[str] | None:
    """``snapshot n1``: make n1 write a snapshot and compact its log up to the previous snapshot."""
    member = script.node(arguments)
    before = member.replica.snapshots.index
    member.call(member.replica.take_snapshot)
    script.elapse([member], 2 * STEP_S + 0.1)
    if member.replica.snapshots.index == before:
        # Not an error, because time has passed: a random walk drops failed commands, and must still replay.
        return [*script.stage.report(), f"{member.id} has no new entries to snapshot"]
    return None


@verb
def status(script: Script, arguments: Arguments) -> list[str]:
    """``status [n1...]``: print each node's role, term, vote, last entry and commit index."""
    names = arguments.words or list(script.stage.members)
    return [f"{name} {script.stage.members[name].state()}" for name in names]


@verb
def log(script: Script, arguments: Arguments) -> list[str]:
    """``log n1...``: print the log entries, as index/term."""
    lines = []
    for member in script.nodes(arguments.words):
        held = member.log
        entries = held.entries(held.first_index, held.last_index - held.first_index + 1)
        lines.append(f"{member.id} " + ", ".join(f"{index}/{term} {entry_text(data)}" for data, index, term in entries))
    return lines


# ------------------------------------------------------------ members
@verb
def join(script: Script, arguments: Arguments) -> None:
    """``join n4``: start a node on an empty disk that waits to be added to the cluster."""
    script.stage.join(arguments.words[0])


@verb
def add(script: Script, arguments: Arguments) -> None:
    """``add n1 n4 [promote] [replaces=n2]``: ask n1 to add n4 as a learner. With ``promote``, n4 becomes a voter once
    it has caught up, replacing n2 if ``replaces`` is given.
    """
    options, promote = arguments.options, "promote" in arguments.words
    members = script.stage.members
    script.change(arguments, lambda name: Add(name, members[name].address, promote, options.get("replaces", "")))


@verb
def promote(script: Script, arguments: Arguments) -> None:
    """``promote n1 n4``: ask n1 to promote the learner n4 to voter."""
    script.change(arguments, Promote)


@verb
def remove(script: Script, arguments: Arguments) -> None:
    """``remove n1 n3``: ask n1 to remove n3."""
    script.change(arguments, Remove)
