"""The table of commands: everything that is known of a command is declared once, here derived.

Arity checks, routing, key extraction, COMMAND and its sub-commands, ACL categories, completion, hints and
``docs/commands.md`` all read the same :class:`Command`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence, Sized
from dataclasses import dataclass, field, replace
from random import Random
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeAlias

from raftkv.commands.args import shown
from raftkv.commands.instead import instead_of
from raftkv.errors import CommandError
from raftkv.protocol.replies import Reply
from raftkv.versions import LATEST, V1

if TYPE_CHECKING:
    from raftkv.store.keyspace import Database, Keyspace

Argv: TypeAlias = list[bytes]
Scope: TypeAlias = Literal["data", "server"]
"""``data`` runs on the keyspace (in apply, or as a read); ``server`` runs on the node that got it."""


class Gate(Protocol):
    """Whoever looks at a command before it runs."""

    def run(self, context: Context, commands: Sequence[Argv]) -> list[Reply]:
        """Their replies; an error is one."""
        ...


class Caller(Protocol):
    """For whom a script runs, where that is somebody who may not do everything."""

    def may(self, called: Command, argv: Argv) -> bool:
        """Whether the script may call this."""
        ...

    def check(self, context: Context, called: Command, argv: Argv) -> None:
        """Raise CommandError unless it may."""
        ...


class Monitor(Protocol):
    """This node's clients in MONITOR."""

    @property
    def clients(self) -> Sized:
        """Empty when there are none."""
        ...

    def script_called(self, database: int, argv: Argv) -> None:
        """Show a command of a script."""
        ...


Refused: TypeAlias = Callable[[bytes, str, bytes], object]
"""Called with the caller of a script, whether a command, a key or a channel was refused to it, and which."""
Publish: TypeAlias = Callable[[bytes, bytes, bytes], object]
"""Called with PUBLISH or SPUBLISH, the channel and the message."""


@dataclass(slots=True)
class Context:
    """What a data command may see. Nothing in it differs between replicas."""

    keyspace: Keyspace
    db_index: int = 0
    index: int = 0
    """Log index of the entry being applied (the applied index, for a read)."""
    _rng: Random | None = None
    gate: Gate | None = None
    """Runs the commands of a script, where it is not enough to call their functions."""
    version: int = LATEST
    """The cluster version of the entry being applied (:mod:`raftkv.versions`)."""

    publish: Publish | None = None
    """Tells subscribers what a script publishes."""
    refused: Refused | None = None
    caller: Caller | None = None
    full: bool = False
    """Commands that may take memory are refused."""
    native_locks: bool = False
    """EVALSHA knows only the built-in functions of version 1 (:mod:`raftkv.commands.lock_scripts`)."""
    monitor: Monitor | None = None
    examined: int = 0
    """Elements that a command went over, where its reply does not show them. A script is charged for them."""

    @property
    def db(self) -> Database:
        """The selected database."""
        return self.keyspace.databases[self.db_index]

    @property
    def now_ms(self) -> int:
        """The entry's stamp, ms since the epoch."""
        return self.keyspace.now_ms

    @property
    def rng(self) -> Random:
        """A generator seeded by the log index: the same draws on every replica."""
        if self._rng is None:
            self._rng = Random(self.index)  # noqa: S311 -- must be reproducible, protects no secret
        return self._rng


KeyFinder: TypeAlias = Callable[[Argv], list[bytes]]


@dataclass(frozen=True, slots=True)
class Blocking:
    """How a command waits for what is not there yet (:mod:`raftkv.machine.waiting`).

    Its function never waits: it answers nil at once, and that is what a transaction or a script gets.
    """

    timeout_ms: Callable[[Argv], int | None]
    """For how long it waits; 0: as long as it takes; None: not at all. Raises CommandError."""
    kind: str
    """What it waits for, in the words of TYPE,"""
    keys: KeyFinder
    """and where."""
    alone: Callable[[Argv, bytes], Argv]
    """The same command with only one of its keys, which has something now."""
    undo: Callable[[Argv, Reply], list[Argv]]
    """From the command and its reply to commands that bring back what it took, should nobody have got it; none for one that
    only reads. Each is run only if the one before changed something.
    """
    resolve: Callable[[Context, Argv], Argv] | None = None
    """What the command means as of now, if its words mean something else later (``$`` of XREAD)."""
    in_vain: Callable[[Argv, Any], CommandError | None] | None = None
    """From the command and what one of its keys holds now (None: nothing) to why it waits no more, if that is so."""


@dataclass(frozen=True, slots=True)
class Command:
    """One command, or one sub-command of a container command (``parent`` set)."""

    name: str
    """Upper case: ``GETRANGE``; of a sub-command the second word only: ``INFO`` of ``CLUSTER INFO``."""
    function: Callable[..., Any]
    arity: int
    """Number of words with the name; negative: at least that many (Redis' convention)."""
    flags: frozenset[str]
    """Redis' flags: write readonly denyoom admin pubsub noscript blocking loading stale fast movablekeys no_auth ...
    Clients do not see ``logged``: what a script does may have to go through the log, though it need not write."""
    keys: tuple[int, int, int]
    """First key, last key (negative: from the end), step; (0, 0, 0): no keys."""
    group: str
    """string list set hash sorted-set stream json generic transactions connection server cluster sentinel raft scripting"""
    since: str
    """The Redis version that has it, or the raftkv version for our own."""
    summary: str
    syntax: str = ""
    """Arguments after the name, in Redis' notation: ``key value [NX | XX] [GET]``."""
    complexity: str = "O(1)"
    scope: Scope = "data"
    key_finder: KeyFinder | None = None
    """For commands whose keys stand at variable places (flag movablekeys)."""
    blocking: Blocking | None = None
    parent: str = ""
    subcommands: dict[bytes, Command] = field(default_factory=dict)
    write: bool = False
    version: int = V1
    """The cluster version that the command needs in a log entry (:mod:`raftkv.versions`)."""

    @property
    def full_name(self) -> str:
        """``CLUSTER INFO`` or ``GET``."""
        return f"{self.parent} {self.name}" if self.parent else self.name

    @property
    def wire_name(self) -> str:
        """``cluster|info`` or ``get``: how COMMAND, INFO and ACL call it."""
        return self.full_name.lower().replace(" ", "|")

    def check_arity(self, argv: Sequence[bytes]) -> None:
        """Raise Redis' arity error when ``argv`` (with the name) has a wrong number of words."""
        count = len(argv)
        if (count != self.arity) if self.arity >= 0 else (count < -self.arity):
            msg = f"wrong number of arguments for '{self.wire_name}' command"
            raise CommandError(msg)

    def keys_of(self, argv: Argv) -> list[bytes]:
        """The keys in ``argv``, in order."""
        if self.key_finder is not None:
            return self.key_finder(argv)
        first, last, step = self.keys
        if first == 0:
            return []
        stop = last if last >= 0 else len(argv) + last
        return argv[first : stop + 1 : step]

    def categories(self) -> list[str]:
        """ACL categories without ``@``, sorted, derived from flags and group as Redis does."""
        found = set(_CATEGORIES.get(self.parent or self.name, (_GROUP_CATEGORY.get(self.group, self.group),))) - {""}
        if "write" in self.flags:
            found.add("write")
        if "readonly" in self.flags and self.group not in {"scripting", "cluster"}:
            found.add("read")
        for flag in ("admin", "pubsub", "blocking", "fast"):
            if flag in self.flags:
                found.add(flag)
        if "admin" in self.flags:
            found.add("dangerous")
        if "dangerous" in self.flags:
            found.add("dangerous")
        if "fast" not in self.flags:
            found.add("slow")
        return sorted(found)


_CATEGORIES: Final[dict[str, tuple[str, ...]]] = {
    **dict.fromkeys(("SORT", "SORT_RO"), ("list", "set", "sortedset")),
    **dict.fromkeys(("ASKING", "COMMAND", "READONLY", "READWRITE"), ("connection",)),
    **dict.fromkeys(("DBSIZE", "FLUSHALL", "FLUSHDB", "CLEAR"), ("keyspace",)),
    **dict.fromkeys(("LASTSAVE", "ROLE"), ("admin",)),
    "SWAPDB": ("keyspace", "dangerous"),
    "RAFT.WATCH": ("read",),
}
"""Of those whose group does not say it."""
_GROUP_CATEGORY: Final = {
    "sorted-set": "sortedset",
    "generic": "keyspace",
    "transactions": "transaction",
    "server": "",
    "cluster": "",
    "sentinel": "",
    "pubsub": "",
    "raft": "",
    "eventual": "",
}

TABLE: dict[bytes, Command] = {}
"""Upper- and lower-case name to command; use :func:`lookup` for any other spelling."""


def command(
    name: str,
    *,
    arity: int,
    flags: str,
    group: str,
    since: str,
    summary: str,
    keys: tuple[int, int, int] = (0, 0, 0),
    syntax: str = "",
    complexity: str = "O(1)",
    scope: Scope = "data",
    key_finder: KeyFinder | None = None,
    blocking: Blocking | None = None,
    version: int = V1,
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Declare a command. ``name`` may be two words (``"CLUSTER INFO"``): the container is then declared
    by itself, with a function that answers an unknown sub-command. A duplicate raises at import.
    """
    parent, _, last = name.rpartition(" ")

    def declare(function: Callable[..., Any]) -> Callable[..., Any]:
        flag_set = frozenset(flags.split())
        made = Command(
            name=last, function=function, arity=arity, flags=flag_set, keys=keys, group=group, since=since,
            summary=summary, syntax=syntax, complexity=complexity, scope=scope, key_finder=key_finder,
            blocking=blocking, parent=parent, write=bool(flag_set & {"write", "logged"}), version=version,
        )  # fmt: skip
        table = _container(parent, group, since, scope, version, write=made.write).subcommands if parent else TABLE
        for spelling in (last.upper().encode(), last.lower().encode()):
            if spelling in table and table[spelling] is not made:
                msg = f"command {name} is declared twice"
                raise ValueError(msg)
            table[spelling] = made
        return function

    return declare


def _container(parent: str, group: str, since: str, scope: Scope, version: int, *, write: bool) -> Command:
    found = TABLE.get(parent.encode())
    if found is not None and write and not found.write:  # who knows the first word only must take it for a write
        found = TABLE[parent.upper().encode()] = TABLE[parent.lower().encode()] = replace(found, write=True)
    if found is None:
        found = Command(
            name=parent, function=_no_subcommand, arity=-2, flags=frozenset(), keys=(0, 0, 0), group=group, since=since,
            summary=f"The commands whose first word is {parent}.", syntax="subcommand [arg ...]", scope=scope, write=write,
            version=version,
        )  # fmt: skip
        TABLE[parent.upper().encode()] = TABLE[parent.lower().encode()] = found
    return found


def _no_subcommand(_context: object, argv: Argv) -> Reply:
    instead = instead_of(argv[0], argv[1])
    msg = f"unknown subcommand '{shown(argv[1])}'" + (
        f": {instead}" if instead else f". Try {argv[0].decode().upper()} HELP."
    )
    raise CommandError(msg)


def lookup(argv: Argv) -> Command:
    """The command (or sub-command) that ``argv`` names, arity checked.

    Raises CommandError with Redis' texts for an unknown command or a wrong number of arguments.
    """
    found = TABLE.get(argv[0])
    if found is None:
        found = TABLE.get(argv[0].upper())
        if found is None:
            raise CommandError(_unknown(argv))
    if found.subcommands and len(argv) > 1:
        sub = found.subcommands.get(argv[1].upper())
        if sub is not None:
            found = sub
        elif found.function is _no_subcommand:
            _no_subcommand(None, argv)  # raises: a transaction is refused when this is queued, not when it runs
    count = len(argv)
    arity = found.arity
    if (count != arity) if arity >= 0 else (count < -arity):
        found.check_arity(argv)
    return found


_UNKNOWN_BYTES_MAX: Final = 128
"""Arguments are shown until so many bytes of them stand in the error of an unknown command."""


def _unknown(argv: Argv) -> str:
    instead = instead_of(argv[0])
    if instead is not None:
        return f"unknown command '{shown(argv[0])}': {instead}"
    words = b""
    for arg in argv[1:]:
        left = _UNKNOWN_BYTES_MAX - len(words)
        if left <= 0:
            break
        words += b"'%b' " % arg[:left].partition(b"\0")[0]
    beginning = words.decode("utf-8", "replace")
    return f"unknown command '{shown(argv[0])}', with args beginning with: {beginning}"


def all_commands() -> list[Command]:
    """Every top-level command once, by name."""
    return sorted({id(one): one for one in TABLE.values()}.values(), key=lambda one: one.name)


def all_categories() -> set[str]:
    """Those of any command."""
    return {name for one in all_commands() for found in (one, *one.subcommands.values()) for name in found.categories()}
