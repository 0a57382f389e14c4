"""Streams across changes between leaders with skewed clocks: ids only increase, and each entry is delivered once."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from chaos.sim.checkers.invariants import Violation
from chaos.sim.profiles import PROFILES
from chaos.sim.simulation import Simulation, run_checked
from chaos.sim.workloads.sequential import SequentialClient
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group
from raftkv.protocol.encoder import encode_command
from raftkv.store.stream import id_of

CLIENTS = 6
SHORT = {"storm_s": 1.5, "calm_s": 0.5, "clients": 1, "expiring": 0}
COMMANDS = (
    ["XADD", "s", "*", "f", "v"],
    ["XADD", "s", "MAXLEN", "~", "200", "*", "f", "v"],
    ["XREADGROUP", "GROUP", "g", "{name}", "COUNT", "3", "STREAMS", "s", ">"],
    ["XAUTOCLAIM", "s", "g", "{name}", "50", "0"],
    ["XREADGROUP", "GROUP", "g", "{name}", "CLAIM", "50", "COUNT", "3", "STREAMS", "s", ">"],
    ["XGROUP", "CREATE", "s", "g", "0", "MKSTREAM"],
)


class Seen:
    """The stream ids that the clients have observed."""

    def __init__(self) -> None:
        self.newest = id_of(0, 0)
        self.added: set[bytes] = set()
        self.given: set[bytes] = set()


class Streamer(SequentialClient):
    """Adds, reads and claims stream entries on random nodes."""

    def __init__(self, world: Simulation, name: str, seen: Seen) -> None:
        super().__init__(world, name)
        self.seen = seen

    def next(self) -> None:
        member = self.member()
        if member is None:
            self.pause(0.02)
            return
        self.busy = True
        words = [word.format(name=self.name).encode() for word in self.rng.choice(COMMANDS)]
        before = self.seen.newest

        def done(result: Any, error: RaftKVError | None) -> None:
            if error is None and not isinstance(result[0], RaftKVError):
                self.check(words, result[0], before)
            self.pause(0.025)

        member.propose(encode_group(Group(PLAIN, 0, 1, encode_command(words))), done)

    def check(self, words: list[bytes], reply: Any, before: bytes) -> None:
        if words[0] == b"XADD":
            entry_id = id_of(*map(int, reply.split(b"-")))
            if entry_id <= before or entry_id in self.seen.added:
                raise Violation("id", f"{reply!r} after {before.hex()}")
            self.seen.added.add(entry_id)
            self.seen.newest = max(self.seen.newest, entry_id)
        elif words[0] == b"XREADGROUP" and isinstance(reply, list | dict):  # some members answer in RESP3
            [(_, entries)] = reply.items() if isinstance(reply, dict) else reply
            for entry_id, _, *claimed in entries:
                if claimed and claimed[1]:  # delivered before
                    continue
                if entry_id in self.seen.given:
                    raise Violation("given twice", f"{entry_id!r} to {self.name}")
                self.seen.given.add(entry_id)


class Streams(Simulation):
    def __init__(self, seed: int, profile: str) -> None:
        super().__init__(seed, replace(PROFILES[profile], **SHORT), 3)
        self.seen = Seen()
        self.clients += [Streamer(self, f"streamer{number}", self.seen) for number in range(CLIENTS)]
        worlds.append(self)


worlds: list[Streams] = []


@pytest.mark.parametrize("profile", ["expiry", "snapshots"])
def test_ids_increase_and_entries_are_delivered_once(profile: str) -> None:
    result = run_checked(partial(Streams, 1, profile), 0)
    assert not result.violation
    seen = worlds.pop().seen
    assert min(len(seen.added), len(seen.given)) > 20
