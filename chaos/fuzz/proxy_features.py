"""Compares plugin calls, branches, named databases and ``raftkv rollback`` on shards with those on an unsharded node.

The checks are those of :mod:`chaos.fuzz.proxy`. Meanwhile slots move, one shard keeps its values on disk, and a hook
refuses some writes, so that calls and merges are rolled back on all shards. The unsharded node runs with ``--in-memory``.

Two commands stand for the operator: ``MOVE-SLOT key shard``, and ``ROLL-BACK milliseconds prefix database``.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from itertools import count
from random import Random
from typing import Final

from chaos.cluster import Cluster
from chaos.fuzz import lua, proxy
from chaos.fuzz.arguments import START_MS
from chaos.fuzz.cases import Step
from chaos.fuzz.checks import CheckError, check_equal
from chaos.fuzz.proxy_target import SHARDS, TIMEOUT_S, Target
from chaos.plugin_modules import REPLY_FETCHED, Call, plugin, read, write
from chaos.shards import slot_of
from raftkv.admin.children import RAFTKV, search_path
from raftkv.commands.registry import Argv
from raftkv.machine.batch import PLAIN, Group, commands_in
from raftkv.protocol.encoder import encode_commands
from raftkv.versions import LATEST

ROLLBACK: Final = "the shards are rolled back differently"
STRINGS: Final = tuple(f"{prefix}:{name}" for prefix in ("app", "other") for name in "abcd")
LISTS: Final = ("app:list", "app:queue", "other:list")
_KEYS: Final = (*STRINGS, *LISTS)
_FUNCTIONS: Final = 12
_REFUSED: Final = "refused"
_HOOKS: Final = lua.library("features", {"allows": f"return redis.pcall('GET', KEYS[1]) ~= '{_REFUSED}' or 'no'"})
_NEEDS_ALL_SLOTS: Final = (b"BRANCH.", b"ROLL-BACK", b"MOVE-SLOT")


# ------------------------------------------------------------------ generation
class _Case:
    def __init__(self, rng: Random) -> None:
        self._rng, self._serials = rng, count()
        self._name = f"named{rng.randrange(200)}"  # the nodes keep at most 240 names

    def _value(self) -> str:
        """Return a new value, which is often long enough to be spilled."""
        return str(next(self._serials)) + "x" * self._rng.choice((0, 300))

    def _write(self, refused_share: float) -> str:
        rng, value = self._rng, self._value()
        (key, other), (source, target) = rng.sample(STRINGS, 2), rng.sample(LISTS, 2)
        if rng.random() < refused_share:
            return f"SET {key} {_REFUSED}"
        return rng.choice(
            (
                f"MSET {key} {value} {other} {self._value()}",
                f"SET {key} {value} EX 1000",
                f"APPEND {key} {value}",
                f"DEL {key} {source}",
                f"COPY {key} {other} REPLACE",
                f"RPUSH {source} {value} {self._value()}",
                f"LMOVE {source} {target} LEFT RIGHT",
            )
        )

    def _module(self) -> bytes:
        rng, functions = self._rng, dict[str, list[str | Call]]()
        for number in range(_FUNCTIONS):
            reads = f"MGET {' '.join(rng.sample(STRINGS, 3))}", f"LRANGE {rng.choice(LISTS)} 0 2"
            writes = [write(self._write(0.1)) for _ in range(rng.randrange(4))]
            functions[f"f{number}"] = [*map(read, rng.sample(reads, 2)), *writes, REPLY_FETCHED]
        return plugin("", **functions)

    def _requests(self, database: str) -> list[str]:
        """Return writes and plugin calls. The hook does not guard the branch, so it can refuse a merge."""
        rng, lines = self._rng, [f"SELECT {database}"]
        for _ in range(rng.randint(1, 3)):
            call = f"PLUGIN.CALL p f{rng.randrange(_FUNCTIONS)} {len(_KEYS)} {' '.join(_KEYS)}"
            lines.append(call if rng.random() < 0.5 else self._write(0.05))
        return lines

    def _action(self) -> list[str]:
        rng, draw = self._rng, self._rng.random()
        if draw < 0.1:
            return [f"MOVE-SLOT {rng.choice(_KEYS)} {rng.randrange(SHARDS)}"]
        if draw < 0.13:
            database = rng.choice(("0", "0", self._name))
            return [f"ROLL-BACK {rng.randint(2, 20)} {rng.choice(('app:', 'app:', 'other:'))} {database}"]
        if draw < 0.3:
            return [f"BRANCH.MERGE b {rng.choice(('', '', 'OURS', 'THEIRS'))}"]
        if draw < 0.35:
            return ["BRANCH.DROP b", "BRANCH.CREATE b DB 15"]
        return self._requests(rng.choice(("0", "0", "branch:b", "branch:b", self._name)))

    def requests(self) -> Iterator[list[Argv]]:
        """Yield the commands of each step, without end."""
        yield [[b"PLUGIN.LOAD", b"p", self._module(), b"REPLACE"], [b"FUNCTION", b"LOAD", _HOOKS]]
        lines = [*(self._write(0) for _ in _KEYS), "BRANCH.CREATE b DB 15", "HOOK.ADD h * CHECK allows"]
        lines.append(f"SELECT {self._name}")
        while True:
            yield [line.encode().split() for line in lines]
            lines = self._action()


def step_of(position: int, commands: Sequence[Argv]) -> Step:
    """Return a step that takes one millisecond."""
    return Step(position, START_MS + position, LATEST, [Group(PLAIN, 0, len(commands), encode_commands(commands))])


def steps_of(rng: Random, length: int) -> list[Step]:
    """Generate about ``length`` commands, besides those that populate the keys."""
    steps, requests = list[Step](), _Case(rng).requests()
    while length > 0:
        steps.append(step_of(len(steps) + 1, commands := next(requests)))
        length -= len(commands) if len(steps) > 2 else 0
    return steps


# ------------------------------------------------------------------ the operator
class _Operator:
    def __init__(self, target: Target) -> None:
        self._target, self._began_ms = target, target.now_ms
        self._owners: dict[bytes, int] = {}
        """The first owner of each key that has moved."""
        self._is_moving = False

    def steps(self, steps: Sequence[Step]) -> Iterator[Step]:
        """Carry out the operator's commands, and yield the steps without them."""
        for cluster in (*self._target.single.shards, *self._target.sharded.shards):
            with cluster.connect(0, timeout_s=TIMEOUT_S) as connection:
                connection.request("SAVE")  # or a rollback would replay all earlier cases
        for step in steps:
            commands = [argv for group in step.groups for argv in commands_in(group)]
            if any(argv[0].startswith(_NEEDS_ALL_SLOTS) for argv in commands):
                self._finish_move()
            if self._is_moving:  # time stands still, because a rollback refuses a time within a move
                step = step._replace(timestamp_ms=0)  # noqa: PLW2901 -- the same step
            match commands:
                case [[b"MOVE-SLOT", key, shard]]:
                    yield step._replace(groups=[])
                    self._start_move(key, int(shard))
                case [[b"ROLL-BACK", milliseconds, prefix, database]]:
                    yield step._replace(groups=[])
                    self._roll_back(int(milliseconds), prefix.decode(), database.decode())
                    yield step._replace(groups=[])  # compares the effects
                case _:
                    yield step
        self._finish_move()

    def _start_move(self, key: bytes, shard: int) -> None:
        sharded = self._target.sharded
        if slot_of(key) not in map(slot_of, self._target.markers) and (owner := sharded.owner(key)) != shard:
            self._owners.setdefault(key, owner)
            sharded.move_key(key, shard, wait=False)
            self._is_moving = True

    def _finish_move(self) -> None:
        if self._is_moving:
            self._target.sharded.wait_idle()
        self._is_moving = False

    def restore_layout(self) -> None:
        """Move all slots back, so that each case replays by itself."""
        self._finish_move()
        for key, shard in [*self._owners.items()]:
            self._start_move(key, shard)
            self._finish_move()

    def _roll_back(self, milliseconds: int, prefix: str, database: str) -> None:
        target = self._target
        time_ms = max(target.now_ms - milliseconds, self._began_ms)
        options = ["--to-time", str(time_ms), "--prefix", prefix, "--db", database, "--apply", "--json"]
        tools = [_start_rollback(cluster, options) for cluster in (target.single[0], target.sharded[time_ms % SHARDS])]
        outputs = [tool.communicate(timeout=TIMEOUT_S) for tool in tools]
        if any(tool.returncode for tool in tools) and not all("no database" in error for _, error in outputs):
            raise CheckError("a rollback is refused", repr([error for _, error in outputs]))
        expected, found = ([_comparable(line) for line in output.splitlines()] for output, _ in outputs)
        check_equal(ROLLBACK, expected, found)


def _start_rollback(cluster: Cluster, options: list[str]) -> subprocess.Popen[str]:
    command, pipe = [*RAFTKV, "rollback", "--port", str(cluster.ports[0]), *options], subprocess.PIPE
    return subprocess.Popen(command, stdout=pipe, stderr=pipe, text=True, env={**os.environ, **search_path()})


def _comparable(line: str) -> object:
    return json.loads(line) | {"index": None, "time_ms": None}  # each shard has its own log


def run(steps: Sequence[Step]) -> None:
    """Run the steps on both sides. Raises CheckError at the first difference."""
    with proxy.shared_target(features=True) as target:
        operator = _Operator(target)
        try:
            proxy.compare(target, operator.steps(steps))
        finally:
            operator.restore_layout()
