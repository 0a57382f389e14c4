"""The JSON workload: clients write documents and query them through indexes on any node.

Each document stores the same number in two indexed fields, and every write increases that number. Once the write of N
is acknowledged, a query for "number >= N" must find the document. This must hold whether the node maintained its index
incrementally or rebuilt it from a snapshot. One of the two indexes is repeatedly dropped and recreated.
"""

from __future__ import annotations

import json
from typing import Any, Final

from chaos.sim.checkers.history import KeyBounds
from chaos.sim.checkers.invariants import Violation
from chaos.sim.cluster.member import SimMember
from chaos.sim.cluster.sim_cluster import SimCluster
from chaos.sim.workloads.expiry import SequentialClient
from raftkv.errors import RaftKVError
from raftkv.machine.batch import TXN, Group, encode_group
from raftkv.protocol.encoder import encode_commands

CREATE: Final = 'JSON.INDEX ADD docs $.n PREFIX doc:; JSON.SET <key> $ {"n":<n>,"copy":{"n":<n>}}'
UPDATES: Final = (
    'JSON.SET <key> $ {"n":<n>,"copy":{"n":<n>}}',
    "JSON.MSET <key> $.n <n> <key> $.copy.n <n>",
    'JSON.MERGE <key> $ {"n":<n>,"copy":{"n":<n>}}',
    "JSON.NUMINCRBY <key> $..n 1",
    "RENAME <key> outside; JSON.SET outside $..n <n>; RENAME outside <key>",
    "JSON.INDEX ADD docs $.copy.n PREFIX doc:; JSON.SET <key> $..n <n>",
    "JSON.INDEX DEL docs $.copy.n; JSON.SET <key> $..n <n>",
)
"""Transactions that set the number in the document at <key> to <n>."""
UPDATES_PER_DOCUMENT: Final = 20
PATHS: Final = (b"@.n", b"@.copy.n")


def _search(path: bytes, floor: int) -> list[bytes]:
    return [b"JSON.FIND", b"docs", b"%b>=%d" % (path, floor)]


def _number_found(member: SimMember, key: bytes, floor: int, known: KeyBounds, reply: Any) -> int:
    """Return the number stored in the document ``key``, taken from the reply to an index query. Raises Violation if the
    reply lacks the document, if the document's two copies of the number differ, or if no client has sent so high a
    number.
    """
    text = None if isinstance(reply, RaftKVError) else dict(reply).get(key)
    if text is None:
        raise Violation("document not found", f"{member.id} does not find {key.decode()}, which had reached {floor}")
    document = json.loads(text)
    number: int = document["n"]
    if number != document["copy"]["n"] or number > known.ceiling:
        raise Violation(
            "wrong document", f"{member.id} has {text.decode()} at {key.decode()}; {known.ceiling} was sent"
        )
    return number


class DocumentWorkload:
    """The JSON workload's clients, and the range in which the number stored in each document is known to lie."""

    def __init__(self, world: SimCluster) -> None:
        self.known: dict[bytes, KeyBounds] = {}
        self.clients: list[SequentialClient] = [
            DocumentClient(world, f"d{number}", self.known) for number in range(world.profile.documents)
        ]

    def check_final_state(self, member: SimMember) -> None:
        """Check at the end of the run that ``member`` finds every acknowledged document."""
        for key, known in self.known.items():
            for path in PATHS if known.floor else ():
                reply = member.query(_search(path, known.floor), member.machine.stamp_ms)
                _number_found(member, key, known.floor, known, reply)


class DocumentClient(SequentialClient):
    """A simulated client that updates its own JSON document and queries the documents of all clients. If the outcome of
    a write is unknown, it continues with a new document.
    """

    def __init__(self, world: SimCluster, name: str, known: dict[bytes, KeyBounds]) -> None:
        super().__init__(world, name)
        self._known = known
        self._key = b""

    def next(self) -> None:
        leader, member = self.world.leader(), self.member()
        acknowledged = [key for key, known in self._known.items() if known.floor]
        self.busy = True
        if member is not None and acknowledged and self.rng.random() < 0.5:
            self._find(member, self.rng.choice(acknowledged))
        elif leader is not None:
            self._write(leader)
        else:
            self.pause(self.world.profile.think_s)

    def _find(self, member: SimMember, key: bytes) -> None:
        known, floor = self._known[key], self._known[key].floor

        def done(reply: Any, error: RaftKVError | None) -> None:
            if error is None:
                known.raise_floor(self.world.scheduler.now, _number_found(member, key, floor, known, reply))
                self.world.history.reads += 1
            self.pause(self.world.profile.think_s)

        member.read(_search(self.rng.choice(PATHS), floor), done)

    def _write(self, leader: SimMember) -> None:
        if not self._key:
            self._key = b"doc:%d" % len(self._known)
        known = self._known.setdefault(self._key, KeyBounds())
        number = known.ceiling = known.floor + 1
        template = self.rng.choice(UPDATES) if known.floor else CREATE
        text = template.encode().replace(b"<key>", self._key).replace(b"<n>", b"%d" % number)
        commands = [command.split() for command in text.split(b";")]

        def done(replies: Any, error: RaftKVError | None) -> None:
            if error is None:
                if any(isinstance(reply, RaftKVError) for reply in replies):
                    raise Violation("reply", f"{self.name}: {template} was answered {replies}")
                known.raise_floor(self.world.scheduler.now, number)
            if (error is not None and not error.definite) or number >= UPDATES_PER_DOCUMENT:
                self._key = b""
            self.pause(self.world.profile.think_s)

        leader.propose(encode_group(Group(TXN, 0, len(commands), encode_commands(commands))), done)
