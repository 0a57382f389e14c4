"""The basic workload: checks that no acknowledged write is lost or applied twice, and that reads are linearizable.

Each client runs one operation at a time. A *session* client retries a write of unknown outcome until it gets a reply. A
*plain* client retries only definite failures. Every observation is a monotonically increasing number, so checking
linearizability is a simple comparison. There are three kinds of keys: a register that one client sets to 1, 2, 3...; a
list that one client appends to (observed by length); and a counter that all session clients increment.

Reads at weaker consistency levels are checked against their own lower bounds:

* A read with a staleness bound of N ms must see everything that was acknowledged or read at least N ms earlier.
* A read with a token (RAFT.TOKEN) must see everything that was acknowledged or read before the token was requested.
* A local read must not return less than earlier reads on the same node since that node last started.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, Final

from chaos.sim.checkers.history import Appended
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.errors import RaftKVError
from raftkv.machine.alarms import NoSpaceError
from raftkv.machine.batch import OPEN, PLAIN, Group, SessionRequest, encode_group
from raftkv.protocol.encoder import encode_command
from raftkv.server.client_state import LINEARIZABLE, LOCAL, Consistency

SESSION_TTL_MS: Final = 100_000_000_000
COUNTER: Final = b"counter"
TOKEN: Final = b"TOKEN"
READS: Final = (b"GET", b"LLEN", TOKEN)
BOUNDS_MS: Final = (5, 50, 300, 1000)
LIST_MAX: Final = 100
"""A writer moves on to a new list after this many elements."""
SCRIPT: Final = b"""
local numbers, row = {}, {}
for _, key in ipairs(redis.call('KEYS', '*')) do numbers[key] = math.random(100) end
for key, number in pairs(numbers) do row[#row + 1] = key .. number .. tostring({}) end
redis.call('HSET', 'traces', math.random(8), redis.sha1hex(table.concat(row)) .. redis.call('TIME')[2])
return redis.call(unpack(ARGV))
"""
"""Runs the command in its arguments, and records a hash of everything that could be nondeterministic across
replicas.
"""
REPLY_SLACK_S: Final = 2.0
"""How far a reply may exceed the request timeout before that is a violation."""


@dataclass(slots=True)
class Operation:
    """One client operation. ``attempt`` counts retries, so that replies to earlier attempts can be ignored."""

    key: bytes
    argv: list[bytes]
    value: int = 0
    """The value that a SET writes."""
    floor: int = 0
    """The minimum value that a read must return."""
    consistency: Consistency = LINEARIZABLE
    floors: dict[bytes, int] = field(default_factory=dict)
    """For a token request, the floor of each key when the request was sent."""
    attempt: int = 0
    sequence: int = 0
    element: Appended | None = None
    done: bool = False


class Client(SequentialClient):
    """A simulated client that runs one operation at a time.

    ``kind`` selects its writes. A "list" client appends to a list, and a "register" client sets a register. A "session"
    client appends and increments a counter inside a RAFT.SESSION, so it can retry writes of unknown outcome.
    """

    def __init__(self, world: SimCluster, number: int, kind: str) -> None:
        super().__init__(world, f"c{number}")
        self.kind = kind
        self.history = world.history
        self.session = b""
        self._sequence = 0
        self._writes = 0
        self._list = 0
        self._register = 0
        self._leader_hint = ""
        self._token = 0
        self._token_floors: dict[bytes, int] = {}

    # -- choosing operations
    def next(self) -> None:
        if self.kind == "session" and not self.session:
            operation = Operation(b"", [b"OPEN"])
        elif self.rng.random() < 0.4 or self.world.read_only_until > self.world.scheduler.now:
            operation = self._read()
        else:
            operation = self._write()
        self.busy = True
        self._try(operation)

    def _write(self) -> Operation:
        self._writes += 1
        self._sequence += 1
        if self.kind == "register":
            key = b"register-" + self.name.encode() + (b"-%d" % self._register if self._register else b"")
            value = str(self._writes).encode().rjust(self.world.profile.value_bytes, b"0")
            self.history.key(key).ceiling = self._writes
            return Operation(key, [b"SET", key, value], value=self._writes)
        if self.kind == "session" and self._writes % 2:
            self.history.key(COUNTER).ceiling += 1
            return Operation(COUNTER, [b"INCR", COUNTER], sequence=self._sequence)
        key = b"list-%s-%d" % (self.name.encode(), self._list)
        elements = self.history.lists.setdefault(key, [])
        element = Appended(b"%s-%d." % (self.name.encode(), self._writes))
        elements.append(element)
        self.history.key(key).ceiling += 1
        if len(elements) >= LIST_MAX:
            self._list += 1
        profile = self.world.profile
        large = profile.large_share and self.rng.random() < profile.large_share
        token = element.token.ljust(profile.large_bytes if large else profile.value_bytes, b".")
        sequence = self._sequence if self.kind == "session" else 0
        return Operation(key, [b"RPUSH", key, token], sequence=sequence, element=element)

    def _read(self) -> Operation:
        known = list(self.history.keys)
        share = self.world.profile.hot
        hot = not known or (share and self.rng.random() < share)
        key = COUNTER if hot else self.rng.choice(known)
        command = b"LLEN" if key.startswith(b"list") else b"GET"
        relaxed = self.world.profile.relaxed
        if not relaxed or self.rng.random() >= relaxed:
            return Operation(key, [command, key])
        mode = self.rng.choice(("local", "bounded", "at least", "token"))
        if mode == "token":
            return Operation(b"", [TOKEN])
        chosen = LOCAL
        if mode == "bounded":
            chosen = Consistency("bounded", self.rng.choice(BOUNDS_MS))
        elif mode == "at least":
            chosen = Consistency("at least", self._token)
        return Operation(key, [command, key], consistency=chosen)

    def _floor(self, operation: Operation, member: SimMember) -> int:
        """Return the lowest value that a read sent now may return without violating its consistency level. Values in
        this workload only increase.
        """
        key, consistency = self.history.key(operation.key), operation.consistency
        match consistency.mode:
            case "local":
                return self.history.seen.get((member.id, member.incarnation, operation.key), 0)
            case "at least":
                return self._token_floors.get(operation.key, 0)
            case "bounded":
                slowest = 1.0 - self.world.profile.clock_rate
                return key.floor_at(self.world.scheduler.now - consistency.number / 1000 / slowest)
            case "linearizable":
                return key.floor

    # -- sending requests
    def _try(self, operation: Operation) -> None:
        if self.world.draining and operation.attempt:
            self._unknown(operation)
            return
        operation.attempt += 1
        member = self._choose(operation)
        if not member.is_serving:
            self._leader_hint = ""
            self.world.scheduler.after(0.02 + 0.08 * self.rng.random(), self._try, operation)
            return
        attempt = operation.attempt

        def done(result: Any, error: RaftKVError | None) -> None:
            if operation.attempt == attempt and not operation.done:
                self._on_reply(operation, member, result, error)

        limit = self.world.timing.request_s + REPLY_SLACK_S
        self.world.scheduler.after(
            limit, self._check_deadline, operation, (attempt, member.incarnation), member, member.paused_s
        )
        if operation.argv[0] == TOKEN:
            operation.floors = {name: key.floor for name, key in self.history.keys.items()}
            member.token(done)
        elif operation.argv[0] in READS:
            operation.floor = self._floor(operation, member)
            member.read(operation.argv, done, operation.consistency)
        else:
            member.propose(self._group(operation), done)

    def _choose(self, operation: Operation) -> SimMember:
        members = self.world.members
        reading = operation.argv[0] in READS
        if self._leader_hint and not reading and self.rng.random() < self.world.profile.trust:
            return members[self._leader_hint]
        return members[self.rng.choice(self.world.ids)]

    def _group(self, operation: Operation) -> bytes:
        if operation.argv[0] == b"OPEN":
            return encode_group(Group(OPEN, 0, 0, b"", numbers=(SESSION_TTL_MS,)))
        run = None
        if operation.sequence:
            run = SessionRequest(self.session, operation.sequence, operation.sequence - 1)
        argv = operation.argv
        if self.world.profile.scripts:
            argv = [b"EVAL", SCRIPT, b"1", operation.key, *argv]
        return encode_group(Group(PLAIN, 0, 1, encode_command(argv), run=run))

    def _check_deadline(
        self, operation: Operation, sent_in: tuple[int, int], member: SimMember, paused_s: float
    ) -> None:
        """Raise Violation if a request still has no reply at its deadline. If the node was paused meanwhile, extend the
        deadline by the length of the pause instead.

        ``sent_in`` is (attempt number, node incarnation) at the time of sending. The check is skipped if either has
        changed. ``paused_s`` is the node's total pause time when the deadline was set.
        """
        if operation.done or not member.up or (operation.attempt, member.incarnation) != sent_in:
            return
        extension_s = member.paused_s - paused_s
        if extension_s <= 0:
            raise Violation("no answer", f"{self.name}: {operation.argv[:2]} at {member.id} got no reply in time")
        self.world.scheduler.after(extension_s, self._check_deadline, operation, sent_in, member, member.paused_s)

    # -- handling replies
    def _on_reply(self, operation: Operation, member: SimMember, result: Any, error: RaftKVError | None) -> None:
        if error is not None:
            self._failed(operation, member, error)
            return
        if _lacks_space(result):
            # A definite refusal. If the write was applied anyway, the retry duplicates it and the checks notice.
            self.history.refused += 1
            if operation.sequence:
                self._sequence += 1
                operation.sequence = self._sequence
            self.world.scheduler.after(0.05 + 0.1 * self.rng.random(), self._try, operation)
            return
        if isinstance(result, RaftKVError):
            raise Violation("reply", f"{self.name}: {operation.argv[:2]} was answered {result}")
        operation.done = True
        if operation.argv[0] == b"OPEN":
            self.session = bytes.fromhex(bytes(result).decode())
            self._sequence = 0
        elif operation.argv[0] == TOKEN:
            self._token, self._token_floors = int(result), operation.floors
        elif operation.argv[0] in READS:
            self._check_read(operation, member, int(result or 0))
        else:
            self._acknowledged(operation, member, result)
        self.pause(self.world.profile.think_s)

    def _failed(self, operation: Operation, member: SimMember, error: RaftKVError) -> None:
        self._leader_hint = member.replica.core.engine.leader_id if member.up else ""
        reading = operation.argv[0] in READS
        if error.definite or reading or operation.sequence:
            self.history.refused += error.definite
            self.world.scheduler.after(0.01 + 0.1 * self.rng.random(), self._try, operation)
        else:
            self._unknown(operation)
            self.pause(self.world.profile.think_s)

    def _unknown(self, operation: Operation) -> None:
        operation.done = True
        self.busy = False
        self.history.unknown += 1
        if self.world.allows_late_writes:
            self._list += 1
            self._register += 1

    def _acknowledged(self, operation: Operation, member: SimMember, result: Any) -> None:
        history = self.history
        history.acknowledged += 1
        history.last_acknowledged_s = self.world.scheduler.now
        key = history.key(operation.key)
        if operation.element is not None:
            operation.element.acknowledged = True
        if operation.argv[0] == b"SET":
            key.raise_floor(self.world.scheduler.now, operation.value)
            return
        number = _integer(result)
        if operation.key == COUNTER:
            if number in history.counted:
                text = f"INCR returned {number} to both {history.counted[number]} and {self.name}"
                raise Violation("applied twice or lost", text)
            history.counted[number] = self.name
        if not 0 < number <= key.ceiling:
            raise Violation(
                "reply", f"{self.name} at {member.id}: {operation.argv[:2]} answered {number} > {key.ceiling}"
            )
        key.raise_floor(self.world.scheduler.now, number)

    def _check_read(self, operation: Operation, member: SimMember, value: int) -> None:
        self.history.reads += 1
        key = self.history.key(operation.key)
        if not operation.floor <= value <= key.ceiling:
            raise Violation(
                "stale read",
                f"{self.name} read {value} of {operation.key.decode()} at {member.id} ({operation.consistency}); "
                f"expected at least {operation.floor} and at most {key.ceiling}",
            )
        key.raise_floor(self.world.scheduler.now, value)
        location = (member.id, member.incarnation, operation.key)
        self.history.seen[location] = max(value, self.history.seen.get(location, 0))


def _integer(result: Any) -> int:
    """Return the integer in a command's result.

    The result is normally a list such as ``[5]``. For a command sent with RAFT.SESSION RUN, it is a tuple that starts
    with the RESP2-encoded reply.
    """
    if isinstance(result, tuple):
        return int(result[0][1:-2])
    return int(result[0])


def _lacks_space(result: Any) -> bool:
    """Return whether ``result`` is a NOSPACE error, which means that a member's disk is full."""
    if isinstance(result, tuple):
        return bytes(result[0]).startswith(b"-NOSPACE")
    return isinstance(result, list) and len(result) == 1 and isinstance(result[0], NoSpaceError)
