"""Generates calls of every data command from its declaration in the command table."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import cache
from itertools import accumulate
from random import Random
from typing import Final, TypeAlias

import raftkv.machine.machine
import raftkv.server.commands  # noqa: F401 -- both fill the command table
from chaos.fuzz import arguments, fixtures, lua, payloads, queries, syntax
from chaos.fuzz.arguments import Pool
from raftkv.commands.registry import Argv, Command, all_commands
from raftkv.store.rdb.functions import dump_functions
from raftkv.versions import LATEST

OFFSET_MAX: Final = 70_000
"""Valid offsets reach 512 MB. Those above this one are lowered, so that several replicas fit in memory."""
_OFFSET: Final = re.compile(rb"#?([0-9]{5,10})")
_REPEATS: Final = (0, 0, 0, 1, 1, 2, 4)
_WEIGHTS: Final = {
    **dict.fromkeys(("FLUSHALL", "FLUSHDB", "CLEAR", "SWAPDB"), 0.02),
    "BRANCH.DROP": 0.3,
    **dict.fromkeys(("HOOK.ADD", "SCHEMA.SET"), 0.5),
    "PFSELFTEST": 0.003,
    **dict.fromkeys(("KEYS", "SCAN", "RANDOMKEY", "PFDEBUG", "PFCOUNT", "PFMERGE"), 0.1),
    **dict.fromkeys(("FUNCTION FLUSH", "FUNCTION DELETE", "FUNCTION LOAD", "FUNCTION RESTORE", "SCRIPT FLUSH"), 0.2),
    **dict.fromkeys(("EVAL", "RESTORE", "XADD"), 4.0),
}
"""Relative weights: lower for commands that scan every slot or undo a case's data, higher for those with the most
inputs.
"""
_FOCUS_WEIGHT: Final = 12
EXTENSION_GROUPS: Final = ("history", "branches", "hooks", "schemas")
_EXTENSION_WEIGHT: Final = 4

Emit: TypeAlias = Callable[["Generator", Argv], None]
"""Appends the arguments for one part of a command's syntax."""


def data_commands() -> list[Command]:
    """Return every command and subcommand that runs on the keyspace, except RAFT.GROUP, which only holds others."""
    found = {command.full_name: command for top in all_commands() for command in (top, *top.subcommands.values())}
    del found["RAFT.GROUP"]
    return [found[name] for name in sorted(found) if found[name].scope == "data"]


class Generator:
    """Generates random command calls. Each instance favours a few command groups and has its own rate of boundary
    values.

    Varying these between cases is swarm testing (Groce et al., 2012): some case is likely to contain a long sequence of
    commands on one type, which a uniform mix would almost never produce.
    """

    def __init__(self, rng: Random, *, without: Sequence[str] = (), extended: bool = True) -> None:
        """Choose random weights for the commands. The command groups in ``without`` are generated only rarely, and
        those of the extensions only if ``extended``.
        """
        self.rng = rng
        self.random = rng.random
        self.boundary_share = rng.choice((0.03, 0.1, 0.1, 0.3))
        self.repeats = 0
        """The length of every repeated part of the current call. A common length makes keys, weights and ids
        match up.
        """
        self.keys = 0
        self.numkeys_at = 0
        self.costly = False
        """Whether a large argument was generated since the caller last reset this flag."""
        self.legacy = False
        """Whether the calls are for entries before version 4 (see :func:`chaos.fuzz.lua.unusual_script`)."""
        self.version = LATEST
        """The version of the entry. No node logs a later command in it, but a script may call one."""
        self.index, self.now_ms = 2, arguments.START_MS
        """The index of the entry, and the time of the one before it."""
        self._nested = False
        self._commands = data_commands()
        focus = rng.sample(sorted({command.group for command in self._commands} - {*without, *EXTENSION_GROUPS}), 2)
        factors = dict.fromkeys(focus, _FOCUS_WEIGHT) | dict.fromkeys(without, 0.05)
        factors |= dict.fromkeys(EXTENSION_GROUPS, _EXTENSION_WEIGHT * extended)
        self._totals = list(accumulate(_weight(command) * factors.get(command.group, 1) for command in self._commands))

    def pick(self, options: Sequence[bytes]) -> bytes:
        """Choose a random option, like :meth:`Random.choice` but several times faster."""
        return options[int(self.random() * len(options))]

    def commands(self, count: int) -> list[Command]:
        """Choose ``count`` commands by weight."""
        chosen = self.rng.choices(self._commands, cum_weights=self._totals, k=count)
        if self._nested or self.version == LATEST:
            return chosen
        return [command if command.version <= self.version else self.commands(1)[0] for command in chosen]

    def call(self, command: Command) -> Argv:
        """Generate a call that follows the command's syntax, and occasionally mutate it."""
        argv = self.well_formed(command)
        if self.random() < self.boundary_share:
            self._mutate(argv)
        return bounded(command, argv)

    def well_formed(self, command: Command) -> Argv:
        """Generate a call that follows the command's syntax. Pass it through :func:`bounded` before running it."""
        if command.name in queries.COMMANDS and self.random() < 0.7:
            return queries.query_call(command.name, self.rng)
        name, emit = _compiled(command.full_name)
        argv = list(name)
        self.repeats, self.numkeys_at = _REPEATS[int(self.random() * len(_REPEATS))], 0
        emit(self, argv)
        self.count_keys(argv)
        return argv

    def count_keys(self, argv: Argv) -> None:
        """Fill in the ``numkeys`` argument of a generated command, now that the keys that follow that argument have
        been generated.
        """
        if self.numkeys_at:
            argv[self.numkeys_at], self.numkeys_at = b"%d" % self.keys, 0

    def nested_call(self) -> Argv:
        """Generate a call for a script to make."""
        if self._nested:
            return [b"PING"]
        self._nested = True
        argv = self.call(self.commands(1)[0])
        self._nested = False
        return argv

    def nested_read(self) -> Argv:
        """Generate a call that is nearly always a read of named keys."""
        commands = self.commands(20)
        return self.call(next((item for item in commands if item.keys[0] and not item.write), commands[0]))

    def _mutate(self, argv: Argv) -> None:
        draw, at = self.random(), self.rng.randint(1, len(argv))
        if draw < 0.002:
            argv[at : at + 1], self.costly = [self.pick(arguments.COSTLY)], True
        elif draw < 0.5:
            argv[at : at + 1] = [self.pick(arguments.ANY)]
        elif draw < 0.6:
            argv.insert(at, self.pick(_literals()))
        elif draw < 0.7:
            argv += argv[at : at + 2]
        elif draw < 0.8:
            del argv[at : at + self.rng.choice((1, 99))]
        elif draw < 0.9:
            argv[at:] = reversed(argv[at:])
        else:
            argv[:] = [self.pick((word.lower(), word.capitalize())) if word.isupper() else word for word in argv]


def bounded(command: Command, argv: Argv) -> Argv:
    """Lower any offset in the call that would allocate megabytes. Offsets that the command rejects are kept."""
    if "denyoom" in command.flags and " offset " in command.syntax:
        for at, word in enumerate(argv):
            number = _OFFSET.fullmatch(word)
            if number is not None and OFFSET_MAX < int(number[1]) < 2**32:
                argv[at] = b"%d" % OFFSET_MAX
    return argv


def _weight(command: Command) -> float:
    if command.subcommands or command.name == "HELP":
        return 0.1
    return _WEIGHTS.get(command.full_name, 1.5 if command.write else 1.0)


@cache
def _literals() -> tuple[bytes, ...]:
    leaves = {leaf for command in data_commands() for leaf in syntax.leaves(syntax.parse(command.syntax))}
    return tuple(sorted(leaf for leaf in leaves if isinstance(leaf, bytes)))


# ------------------------------------------------------------------ from a syntax to a function
@cache
def _compiled(name: str) -> tuple[Argv, Emit]:
    (command,) = [command for command in data_commands() if command.full_name == name]
    text = command.syntax.replace("command arg [arg ...]", "script-call").replace("[arg [arg ...]]", "nested-call")
    text = text.replace("command [arg ...]", "nested-read")
    return name.encode().split(), _compile(syntax.parse(text), command)


def _compile(node: syntax.Node, command: Command) -> Emit:
    if isinstance(node, bytes):
        return lambda _generator, argv: argv.append(node)
    if isinstance(node, str):
        return _placeholder(node, command)
    options = [[_compile(part, command) for part in option] for option in node.options]
    optional, repeated = node.optional, node.repeated

    def emit(generator: Generator, argv: Argv) -> None:
        random = generator.random
        for _ in range(generator.repeats if repeated else not optional or random() < 0.4):
            for part in options[int(random() * len(options))]:
                part(generator, argv)

    return emit


def _placeholder(name: str, command: Command) -> Emit:
    if name in arguments.KEY_NAMES:
        return _key(arguments.KEYS_BY_GROUP.get(command.group, arguments.KEYS))
    for qualified in (f"{command.full_name} {name}", f"{command.group} {name}", name):
        if qualified in _COMPUTED:
            return _COMPUTED[qualified]
        if qualified in _POOLS:
            return _from_pool(_POOLS[qualified])
    return _from_pool(Pool(arguments.ANY, arguments.ANY))


def _key(usual: arguments.Values) -> Emit:
    def emit(generator: Generator, argv: Argv) -> None:
        generator.keys += 1
        argv.append(generator.pick(usual if generator.random() < 0.95 else arguments.KEYS))

    return emit


def _from_pool(pool: Pool) -> Emit:
    ordinary, boundary = pool

    def emit(generator: Generator, argv: Argv) -> None:
        argv.append(generator.pick(boundary if generator.random() < generator.boundary_share else ordinary))

    return emit


def _numkeys(generator: Generator, argv: Argv) -> None:
    generator.numkeys_at, generator.keys = len(argv), 0
    argv.append(b"")


def _numfields(generator: Generator, argv: Argv) -> None:
    argv.append(b"%d" % (generator.repeats + 1))


def _nested_call(generator: Generator, argv: Argv) -> None:
    generator.count_keys(argv)
    argv += generator.nested_call()


def _nested_read(generator: Generator, argv: Argv) -> None:
    argv += generator.nested_read()


def _point(generator: Generator, argv: Argv) -> None:
    """Append a point of the history, which is usually in the recent past."""
    if generator.random() < generator.boundary_share:
        argv.append(generator.pick(arguments.INTEGERS))
    elif argv[-1] == b"TIME":
        argv.append(b"%d" % (generator.now_ms - generator.rng.choice((-1, 0, 0, 1, 50, 500, 3000))))
    else:
        argv.append(b"%d" % (generator.index - generator.rng.choice((0, 1, 1, 1, 2, 3, 10))))


def _script_call(generator: Generator, argv: Argv) -> None:
    name, emit = _compiled(generator.rng.choice(("EVAL", "EVAL", "EVAL_RO", "EVALSHA", "FCALL")))
    argv += name
    emit(generator, argv)


def _text(usual: arguments.Values, unusual: Callable[[Random, bool], bytes]) -> Emit:
    def emit(generator: Generator, argv: Argv) -> None:
        is_unusual = generator.random() < 2 * generator.boundary_share
        argv.append(unusual(generator.rng, generator.legacy) if is_unusual else generator.pick(usual))

    return emit


def _payload(valid: Callable[[], arguments.Values]) -> Emit:
    def emit(generator: Generator, argv: Argv) -> None:
        is_damaged = generator.random() < min(7 * generator.boundary_share, 0.8)
        argv.append(payloads.damaged(generator.rng, valid()) if is_damaged else generator.pick(valid()))
        if generator.random() < 0.6:
            argv.append(b"REPLACE")  # the key or the library nearly always exists

    return emit


_POOLS: Final = arguments.POOLS | {
    "sha1": Pool(lua.SHAS[:3], lua.SHAS),
    "function": Pool(lua.FUNCTIONS, arguments.TEXTS),
    "hooks function": Pool((*lua.HOOK_FUNCTIONS * 3, b"f", b"r"), lua.FUNCTIONS),
    "library-name": Pool(lua.LIBRARY_NAMES, arguments.TEXTS),
}
_COMPUTED: Final[dict[str, Emit]] = {
    "numkeys": _numkeys,
    "numfields": _numfields,
    "numids": _numfields,
    "nested-call": _nested_call,
    "nested-read": _nested_read,
    "history index": _point,
    "history unix-time-milliseconds": _point,
    "script-call": _script_call,
    "script": _text(lua.SCRIPTS, lua.unusual_script),
    "function-code": _text(lua.LIBRARIES, lua.unusual_library),
    "serialized-value": _payload(fixtures.payloads),
    "scripting serialized-value": _payload(lambda: (dump_functions(lua.LIBRARIES[1:]),)),
}
