"""The command table. Each command is declared once, and everything else about it is derived from that declaration.

Arity checks, routing, key extraction, COMMAND and its subcommands, ACL checks, keyspace events, version gating, script
costs, memory accounting, behaviour in eventual databases, completion, the fuzzer, the Python client's retry table and
``docs/reference/commands.md`` all read the same :class:`Command`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from random import Random
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol, TypeAlias, TypedDict, Unpack

import msgspec

from raftkv.commands.args import printable_arg
from raftkv.commands.cluster_wide import guarded_handler
from raftkv.commands.request_memory import ELEMENT_BYTES, UNCHECKED_ELEMENTS_MAX, RequestMemory, new_budget
from raftkv.commands.routing import Route, Routing
from raftkv.commands.traits import (
    Condition,
    Cost,
    EventRule,
    Growth,
    KeyPrefixes,
    KeyRef,
    KeywordKeys,
    NewOptions,
    Removes,
    never,
)
from raftkv.commands.unlocked_reads import UnlockedReads
from raftkv.commands.unsupported import alternative_to
from raftkv.errors import CommandError
from raftkv.indexes.collection import Collection
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.scripting import program
from raftkv.versions import LATEST, V1
from raftkv.work import ANNOUNCED_STEPS, UNLIMITED, Limit, WorkBudget

if TYPE_CHECKING:
    from raftkv.fast.plain import Permit
    from raftkv.store.keyspace import Database, Keyspace

Argv: TypeAlias = list[bytes]
Scope: TypeAlias = Literal["data", "server"]
"""Where a command runs: ``data`` on the keyspace (in apply or as a read), ``server`` on the node that received it."""


class CommandRunner(Protocol):
    """Runs commands on behalf of a script, so that each command can be checked or observed first."""

    @property
    def refusal(self) -> CommandError | None:
        """The error for commands that may use disk space, if they are refused."""
        ...

    def call(self, context: Context, argv: Argv) -> Reply:
        """Run a command and return its reply. An error is returned, not raised."""
        ...


class GrowthMeter(Protocol):
    """The counters of :mod:`raftkv.machine.growth`, which a script's commands update themselves when they run in C."""

    grown: int
    ceiling: int | None
    charges: dict[tuple[Database, bytes], int]


Reactions: TypeAlias = Callable[[], CommandError | None]
"""Runs the further writes that a command sets off, and returns their refusal if the command must be rolled back."""


class FollowUps(Protocol):
    """Runs the further writes that a command sets off (:mod:`raftkv.commands.write_gate`)."""

    def follow_up(self, context: Context, argv: Argv, script: Reactions) -> CommandError | None:
        """End the command ``argv``, and call ``script``, whose commands are observed and counted as any script's are."""
        ...

    def discard_events(self) -> None:
        """Tell the observers that the running command has been rolled back."""
        ...

    @property
    def disown_pop(self) -> Callable[[bytes, int], bool]:
        """Keeps the shard from undoing the pop with a session and a sequence number. Returns False if it already has."""
        ...

    def put_back(self, context: Context, database: int, undo: Sequence[Argv]) -> bool:
        """Run the commands of :attr:`Blocking.undo`, which no limit or hook refuses. Return whether all had an effect."""
        ...


class Caller(Protocol):
    """The ACL permissions of the user who runs a script, when that user is restricted."""

    @property
    def rules(self) -> bytes | None:
        """The ACL rules, one selector per line, or None if the restriction does not come from a user."""
        ...

    @property
    def permit(self) -> Permit | None:
        """The calls that are allowed without :meth:`check`, or None if it must see every call."""
        ...

    def is_allowed(self, called: Command, argv: Argv) -> bool:
        """Return whether the script may call this command."""
        ...

    def check(self, context: Context, called: Command, argv: Argv) -> None:
        """Raise CommandError if the script may not call this command."""
        ...


class Monitor(Protocol):
    """The clients of this node that are in MONITOR mode."""

    @property
    def clients(self) -> Sized:
        """The monitoring clients, if any."""
        ...

    def script_called(self, database: int, argv: Argv) -> None:
        """Report a command called by a script to the monitoring clients."""
        ...


class ScriptSampler(Protocol):
    """Learns which keys some of the scripts on this node use."""

    wants_script: bool
    calls_max: int

    def record_script(self, database: int, declared: Sequence[bytes], calls: Sequence[Argv]) -> None:
        """Take the first :attr:`calls_max` calls of a script that began while :attr:`wants_script` was set."""
        ...


class ReadingNode(Protocol):
    """What a read outside the log may use of the node that runs it."""

    reply_bytes_max: int
    monotonic: Callable[[], float]

    def open_cursor(self, user: str, total: int, results: list[Reply], page_size: int, idle_ms: int) -> int:
        """Keep the results of a query for FT.CURSOR, and return the cursor's ID. Raises CommandError."""
        ...

    def discard_cursor(self, number: int) -> None:
        """Delete a cursor, if it exists."""
        ...


DenialCallback: TypeAlias = Callable[[bytes, str, bytes], object]
"""A callback for ACL denials in scripts. It receives the caller, the kind of object denied (command, key or channel)
and the object's name.
"""
Publish: TypeAlias = Callable[[bytes, bytes, bytes], object]
"""A callback that receives the command name (PUBLISH or SPUBLISH), the channel and the message."""
Watchdog: TypeAlias = program.Watchdog


class Context(msgspec.Struct, eq=False):
    """The execution context of a data command. Everything that a command can read from it is the same on all
    replicas.
    """

    keyspace: Keyspace
    db_index: int = 0
    index: int = 0
    """Log index of the entry being applied (the applied index, for a read)."""
    _rng: Random | None = None
    runner: CommandRunner | None = None
    """Runs the commands that a script calls, if they must be checked or observed. If None, the script calls the command
    handlers directly.
    """
    version: int = LATEST
    """The cluster version of the entry being applied, which selects its rules (:mod:`raftkv.rules`)."""

    publish: Publish | None = None
    """Delivers the messages that a script publishes to subscribers."""
    on_denied: DenialCallback | None = None
    caller: Caller | None = None
    out_of_memory: bool = False
    """Whether the memory limit is reached, so that commands that may allocate are rejected."""
    native_locks: bool = False
    """Whether EVALSHA runs only the built-in equivalents of redis-py's lock scripts, as in cluster version 1
    (:mod:`raftkv.legacy.version1.scripts`).
    """
    script_sampler: ScriptSampler | None = None
    monitor: Monitor | None = None
    examined: int = 0
    """The number of elements that a command examined without returning them, for its ``script_cost``."""
    added_bytes: int = 0
    """The running total of the bytes that commands with ``Growth.REPORTED`` have added in this context, and that
    probabilistic values have reserved.
    """
    pinned_bytes: int = 0
    """The size of the values that this log entry has made unfit for the disk tier (:mod:`raftkv.commands.held_values`)."""
    _pinned_keys: set[KeyRef] | None = None
    follow_ups: FollowUps | None = None
    work: list[WorkBudget] | None = None
    """The budgets that the running command has opened, if a script pays for it (:mod:`raftkv.work`)."""
    is_undo: bool = False
    """Whether the commands put back what a blocking command took for a client that never got it."""
    can_await_index: bool = False
    """Whether this is a read outside the log that can be run again once an index is built."""
    awaited_index: Collection | None = None
    """The unfinished index that such a read needs. Its replies must be discarded."""
    node: ReadingNode | None = None
    """The node that runs such a read."""
    applied_index: Callable[[], int] = int
    """For such a read, returns the last entry that the node has applied. Unlike ``index``, it counts Raft's own entries."""
    user: str = ""
    """The user who has sent such a read."""
    opened_cursors: tuple[int, ...] = ()
    """The cursors that such a read has opened. They must be deleted if its replies are discarded."""
    give_way: Callable[[Context, int], None] | None = None
    """Moves such a read into another process, if it becomes long with the given number of further steps."""
    in_script: bool = False
    """Whether a script has called the command."""
    via_proxy: bool = False
    """Whether the script that is about to start came through the proxy, whose clients expect one keyspace."""
    sender_retries: bool = False
    """Whether the request comes from a session or the Python client, and so is sent again after a temporary error."""
    on_caught_error: Callable[[str], None] | None = None
    """Receives the code of each command error that a script catches, for this node's statistics."""
    meter: GrowthMeter | None = None
    """Set while a script runs whose writes count against ``maxmemory``."""
    growth: GrowthMeter | None = None
    """The same counters at any time."""
    memory: RequestMemory | None = None
    """The budget of the running script or transaction, if memory is limited."""
    make_room: Callable[[], None] | None = None
    """Lets the disk tier spill values, if there is one. No command may be running."""
    is_decided: bool = False
    """Whether the commands belong to a transaction that other shards commit too, so that nothing may refuse them."""
    has_other_parts: bool = False
    """Whether other shards run parts of the same transaction, and its coordinator can run scripts itself."""
    refused_slots: set[int] = msgspec.field(default_factory=set)
    """The slots in which a lock has refused a command."""
    in_transaction: bool = False
    """Whether the command is one of a transaction's, and so cannot be refused and run again by itself."""
    seed: int | None = None
    """Replaces the log index as the seed of :attr:`rng`."""
    unlocked_reads: UnlockedReads | None = None
    """Set while a part of a transaction across shards is tried, and while it commits."""
    before_redefining: Callable[[], None] | None = None
    """Set in a transaction across shards, which must call it before it changes the definitions of indexes."""
    watchdog: Watchdog | None = None
    """Times scripts. Without one, only their steps limit them."""
    has_run_lua: bool = False
    """Whether a script has run with this context."""

    @property
    def db(self) -> Database:
        """The selected database."""
        return self.keyspace.databases[self.db_index]

    def database(self, index: int) -> Database:
        """Return a database that a command names. Raises CommandError."""
        if self.unlocked_reads is not None:  # databases may be added before the commit
            self.unlocked_reads.read(b"SELECT", lambda: self.keyspace[index].eventual)
        self.keyspace.placement.check_together(self.db_index, index)
        return self.keyspace[index]

    def time_together(self) -> Watchdog | None:
        """Give the coming scripts one time limit, because they can only be aborted together.

        Return the former :attr:`watchdog`, which the caller restores after them.
        """
        watchdog, check = self.watchdog, None
        if watchdog is not None:

            def start_once() -> Callable[[float], bool]:
                nonlocal check
                return (check := check or watchdog())

            self.watchdog = start_once
        return watchdog

    def expect(self, steps: int) -> None:
        """Call this before a read does much work that no budget counts. A rough estimate will do.

        The call may raise, and the rest of the command may run in a forked child, where changes to caches are lost.
        """
        if self.give_way is not None and steps >= ANNOUNCED_STEPS:
            self.give_way(self, steps)

    def require_memory(self, size: int) -> None:
        """Call this before a command allocates ``size`` bytes, and before it changes anything. Raises LimitError."""
        if size > 0 and (self.memory or self.keyspace.job_limits) and (memory := self.memory or new_budget(self)):
            memory.require(size)

    def require_elements(self, count: int, each: int = ELEMENT_BYTES, *, of: Sequence[Any] = ()) -> None:
        """Like :meth:`require_memory`, for ``count`` elements that a command unpacks from the collections ``of``."""
        if count > UNCHECKED_ELEMENTS_MAX:
            if memory := self.memory or new_budget(self):
                memory.require_elements(count, each, of)
            self.expect(count * each // 2)

    def take_elements(self, count: int, each: int = ELEMENT_BYTES, *, of: Sequence[Any] = ()) -> None:
        """Like :meth:`require_elements`, for elements that the command removes, and that an undo log would keep."""
        self.require_elements(count, each, of=of)
        if self.memory is not None:
            self.memory.hold(count * each)

    def hold_memory(self, size: int) -> None:
        """Count bytes that stay in memory until the open savepoint ends, if there is one. Raises LimitError."""
        if self.memory is not None:
            self.memory.hold(size)
        elif self.keyspace.savepoint is not None:
            self.require_memory(size)

    @property
    def now_ms(self) -> int:
        """The timestamp of the entry being applied, in milliseconds since the epoch."""
        return self.keyspace.now_ms

    @property
    def rng(self) -> Random:
        """A random generator seeded with the log index, so that every replica draws the same values."""
        if self._rng is None:
            self._rng = Random(self.index if self.seed is None else self.seed)  # noqa: S311 -- must be reproducible, protects no secret
        return self._rng

    @property
    def pinned_keys(self) -> set[KeyRef]:
        """The keys that :attr:`pinned_bytes` has counted."""
        if self._pinned_keys is None:
            self._pinned_keys = set()
        return self._pinned_keys

    def charge(self, units: int, limit: Limit = UNLIMITED) -> None:
        """Charge the running script, if any, for work that is never refused: steps, or the units of ``limit``."""
        if self.work is not None:
            WorkBudget(limit, self).charge(units)

    @contextmanager
    def seeded(self, seed: int) -> Iterator[None]:
        """Let the commands of a block draw the same random values in any log entry."""
        rng, self._rng, self.seed = self._rng, None, seed
        try:
            yield
        finally:
            self._rng, self.seed = rng, None


# Every entry and read round creates a context, which a Struct does in C. Its own __setattr__ would slow scripts down, and
# serves only to start the garbage collector's tracking, which is on anyway because of the keyspace.
for _name in ("__setattr__", "__delattr__"):
    setattr(Context, _name, getattr(object, _name))

KeyFinder: TypeAlias = Callable[[Argv], list[bytes]]


@dataclass(frozen=True, slots=True)
class Blocking:
    """Describes how a blocking command waits for data (:mod:`raftkv.machine.blocked_clients`).

    The command's handler never blocks. It returns nil immediately, which is also the reply inside a transaction or
    script.
    """

    timeout_ms: Callable[[Argv], int | None]
    """Returns the timeout in milliseconds: 0 to block forever, None not to block. Raises CommandError."""
    value_type: str
    """The value type that the command waits for, as TYPE names it."""
    keys: KeyFinder
    """Returns the keys to block on."""
    for_key: Callable[[Argv, bytes], Argv]
    """Returns the command narrowed to one key that has become ready."""
    undo: Callable[[Argv, Reply], list[Argv]]
    """Given the command and a reply that was never delivered, returns commands that restore the removed elements (none
    for a read). Each command runs only if the previous one changed something.
    """
    resolve: Callable[[Context, Argv], Argv] | None = None
    """Pins arguments whose meaning changes over time, such as the ``$`` of XREAD, to their current values."""
    unblock_error: Callable[[Context, Argv, bytes], CommandError | None] | None = None
    """Given the command and one of its keys, returns the error that should unblock the client, or None to keep
    waiting.
    """
    ready_at_ms: Callable[[Argv, Any], int | None] | None = None
    """Given the command and the value at one of its keys, returns the time from which that value serves the command, or
    None for never. The command is not retried earlier, so it may change state even when it returns nil.
    """
    rereads_all_keys: bool = False
    """Whether a retry uses all keys instead of ``for_key``, from cluster version 8 on."""
    wakes_by_time: Condition = never
    """Whether ``ready_at_ms`` may lie in the future, so that time alone can unblock the call."""


@dataclass(frozen=True, slots=True)
class Command:
    """One command, or one sub-command of a container command (``parent`` set)."""

    name: str
    """The upper-case name, such as ``GETRANGE``. For a subcommand, only the second word: ``INFO`` for
    ``CLUSTER INFO``.
    """
    function: Callable[..., Any]
    arity: int
    """The number of arguments, including the name. As in Redis, a negative arity is a minimum."""
    flags: frozenset[str]
    """The Redis command flags: write, readonly, denyoom, admin, pubsub, noscript, blocking, loading, stale, fast and so
    on. The internal flag ``logged``, hidden from clients, sends a command such as EVAL through the log even if it may
    not write. As in Redis 8, an ``internal`` command is unknown to clients, and only nodes may send it.
    """
    keys: tuple[int, int, int]
    """The first key index, the last key index (negative counts from the end) and the step; (0, 0, 0) if there are no
    keys.
    """
    group: str
    """The command group, such as string, list, sorted-set, json, generic, connection, server, raft or scripting."""
    since: str
    """The Redis version that introduced the command, or the raftkv version for commands that Redis lacks."""
    summary: str
    syntax: str = ""
    """Arguments after the name, in Redis' notation: ``key value [NX | XX] [GET]``."""
    complexity: str = "O(1)"
    scope: Scope = "data"
    key_finder: KeyFinder | None = None
    """Extracts the keys of a command whose key positions vary (the ``movablekeys`` flag)."""
    blocking: Blocking | None = None
    parent: str = ""
    subcommands: dict[bytes, Command] = field(default_factory=dict)
    write: bool = False
    version: int = V1
    """The cluster version that the command needs in a log entry (:mod:`raftkv.versions`)."""
    new_options: NewOptions | None = None
    """The options that need a later cluster version than the command itself."""

    key_flags: tuple[str, ...] = ()
    """How the command uses its first key and, if different, its other keys (:mod:`raftkv.commands.key_specs`). The
    default is ``RW access update`` for a write and ``RO access`` for a read.
    """
    call_key_flags: Callable[[Argv], str] | None = None
    """Returns the key flags of one call, if they depend on the arguments."""
    keyword_keys: tuple[KeywordKeys, ...] = ()
    """Describes to clients the keys that follow a keyword. ``key_finder`` must find them too."""
    acl_categories: str = ""
    """The command's ACL categories, used instead of the category that its group implies. Subcommands inherit them."""
    alias_of: str = ""
    """The name of the Redis command of which this command is an alias. ACL rules for that name also apply to
    the alias.
    """
    reads_any_key: Condition = never
    """Whether a call may reveal keys that it does not name, and so needs read access to all keys."""
    key_prefixes: KeyPrefixes | None = None
    """Returns the prefixes of the keys that a call uses without naming them. An ACL pattern must cover each in full."""
    wraps: Callable[[Argv], Argv] | None = None
    """Returns the command that a call runs, which the user must also be allowed to call directly."""
    checks_writes: bool = False
    """Whether the handler submits its results to the write gate itself (:mod:`raftkv.commands.write_sets`). It must if
    it stores to keys that it does not name, or if what it stores depends on more than the keys that it names.
    """
    takes_session: bool = False
    """Whether RAFT.SESSION RUN accepts this server command. Its handler must then make a retry harmless."""
    ignores_values: Condition = never
    """Whether a call never looks into the values at its keys, so that cold values can stay on disk."""

    events: EventRule | None = None
    """The rule for keyspace events, or None for the default (:mod:`raftkv.commands.events`)."""
    script_cost: Cost | None = None
    """What a script is charged for the command, or None for the default (:mod:`raftkv.commands.costs`)."""
    growth: Growth | None = None
    """How much memory the command can add, for enforcing ``maxmemory``. None means about the size of its arguments."""
    adds_data: Condition = never
    """Whether a call can multiply the data although it lacks ``denyoom``. It is refused far above ``maxmemory``."""

    increments: Condition = never
    """Whether a call adds to a number at its first key. An eventual database sums concurrent increments."""
    if_absent: Condition = never
    """Whether a call writes only if its target is absent, which an eventual database cannot guarantee."""
    cross_database: Condition = never
    """Whether a call moves data between databases, which an eventual database refuses."""
    removes: Removes | None = None
    """What the command deletes, if it does nothing else."""

    routing: Routing | None = None
    """How a sharded cluster runs the command, or None if it runs where its keys are (:mod:`raftkv.commands.routing`)."""

    full_name: str = field(init=False)
    """The name including the parent command, such as ``CLUSTER INFO`` or ``GET``."""

    def __post_init__(self) -> None:
        object.__setattr__(self, "full_name", f"{self.parent} {self.name}" if self.parent else self.name)

    @property
    def wire_name(self) -> str:
        """The name as COMMAND, INFO and ACL show it, such as ``cluster|info`` or ``get``."""
        return self.full_name.lower().replace(" ", "|")

    @versioned
    def as_of(self, _version: int) -> Command:
        """Return the declaration with the arity, keys and flags that the command has in a cluster version."""
        return self

    @property
    def uses_database(self) -> bool:
        """Whether the command needs the selected database."""
        if self.group == "branches":  # their names are global
            return self.name in {"BRANCH.CREATE", "BRANCH.RESTORE"}
        return self.scope == "data" or self.name == "MIGRATE"

    @versioned
    def is_unknown_in(self, _version: int) -> bool:
        """Return whether a log entry of a cluster version treats the command as unknown."""
        return False

    def check_arity(self, argv: Sequence[bytes]) -> None:
        """Raise the Redis arity error if ``argv``, which includes the name, has the wrong length."""
        count = len(argv)
        if (count != self.arity) if self.arity >= 0 else (count < -self.arity):
            msg = f"wrong number of arguments for '{self.wire_name}' command"
            raise CommandError(msg)

    def keys_of(self, argv: Argv) -> list[bytes]:
        """Return the keys in ``argv``, in order."""
        if self.key_finder is not None:
            return self.key_finder(argv)
        first, last, step = self.keys
        if first == 0:
            return []
        stop = last if last >= 0 else len(argv) + last
        return argv[first : stop + 1 : step]

    @property
    def edits_containers(self) -> bool:
        """Whether a call may change a container in place. ``SORT``, ``COPY`` and the ``STORE`` commands only replace one."""
        stores = self.growth is Growth.AMPLIFYING and self.group in {"generic", "set", "sorted-set", "geo"}
        return not stores and "readonly" not in self.flags

    def values_read(self, argv: Argv) -> list[bytes]:
        """Return the keys in ``argv`` whose values the call may read. Those that are cold are worth prefetching."""
        return [] if self.ignores_values(argv) else self.keys_of(argv)

    def categories(self) -> list[str]:
        """Return the sorted ACL categories, without ``@``, derived from the flags and group as in Redis."""
        found = set((self.acl_categories or _GROUP_CATEGORY.get(self.group, self.group)).split())
        found |= self.flags & {"write", "admin", "pubsub", "blocking", "fast", "dangerous"}
        if "readonly" in self.flags and self.group not in {"scripting", "cluster"}:
            found.add("read")
        if "admin" in self.flags:
            found.add("dangerous")
        if "fast" not in self.flags:
            found.add("slow")
        return sorted(found)


_GROUP_CATEGORY: Final = {
    "sorted-set": "sortedset",
    "generic": "keyspace",
    "transactions": "transaction",
    "vectorset": "",
    "server": "",
    "cluster": "",
    "sentinel": "",
    "pubsub": "",
    "raft": "",
    "eventual": "",
}

TABLE: dict[bytes, Command] = {}
"""The commands by upper-case and lower-case name. Use :func:`lookup` for mixed-case names."""


class _Details(TypedDict, total=False):
    """The optional fields of :class:`Command` that a declaration sets as they are."""

    syntax: str
    complexity: str
    key_finder: KeyFinder | None
    blocking: Blocking | None
    new_options: NewOptions | None
    call_key_flags: Callable[[Argv], str] | None
    keyword_keys: tuple[KeywordKeys, ...]
    alias_of: str
    reads_any_key: Condition
    key_prefixes: KeyPrefixes | None
    wraps: Callable[[Argv], Argv] | None
    checks_writes: bool
    takes_session: bool
    ignores_values: Condition
    events: EventRule | None
    script_cost: Cost | None
    growth: Growth | None
    adds_data: Condition
    increments: Condition
    if_absent: Condition
    cross_database: Condition
    removes: Removes | None


def command(
    name: str,
    *,
    arity: int,
    flags: str,
    group: str,
    since: str,
    summary: str,
    keys: tuple[int, int, int] = (0, 0, 0),
    scope: Scope = "data",
    version: int = V1,
    key_flags: str | tuple[str, ...] = (),
    acl_categories: str = "",
    routing: Routing | None = None,
    **details: Unpack[_Details],
) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that registers a command handler. :class:`Command` describes the arguments.

    A two-word ``name`` such as ``"CLUSTER INFO"`` registers a subcommand. Its container command is created
    automatically, with a handler that rejects unknown subcommands. Registering a name twice, or a data command with
    neither keys nor a routing, raises ValueError at import time.
    """
    parent, _, last = name.rpartition(" ")

    def declare(function: Callable[..., Any]) -> Callable[..., Any]:
        flag_set = frozenset(flags.split())
        write = bool(flag_set & {"write", "logged"})
        container = _container(parent, group, since, scope, version, write=write) if parent else None
        declared = Command(
            name=last,
            function=function,
            arity=arity,
            flags=flag_set,
            keys=keys,
            group=group,
            since=since,
            summary=summary,
            scope=scope,
            parent=parent,
            write=write,
            version=version,
            key_flags=(key_flags,) if isinstance(key_flags, str) else key_flags,
            acl_categories=acl_categories or (container.acl_categories if container else ""),
            routing=routing,
            **details,
        )
        if routing is None and scope == "data" and not keys[0] and declared.key_finder is None:
            msg = f"command {name} has no keys, so it must declare its routing"
            raise ValueError(msg)
        if routing is not None and routing.route is Route.CATALOG:
            declared = replace(declared, function=guarded_handler(declared))
        table = container.subcommands if container else TABLE
        for spelling in (last.upper().encode(), last.lower().encode()):
            if spelling in table and table[spelling] is not declared:
                msg = f"command {name} is declared twice"
                raise ValueError(msg)
            table[spelling] = declared
        return function

    return declare


def _container(parent: str, group: str, since: str, scope: Scope, version: int, *, write: bool) -> Command:
    found = TABLE.get(parent.encode())
    if found is not None and write and not found.write:  # callers that see only the container name must assume a write
        found = TABLE[parent.upper().encode()] = TABLE[parent.lower().encode()] = replace(found, write=True)
    if found is None:
        found = Command(
            name=parent,
            function=_no_subcommand,
            arity=-2,
            flags=frozenset(),
            keys=(0, 0, 0),
            group=group,
            since=since,
            summary=f"Container for the {parent} subcommands.",
            syntax="subcommand [arg ...]",
            scope=scope,
            write=write,
            version=version,
        )
        TABLE[parent.upper().encode()] = TABLE[parent.lower().encode()] = found
    return found


def _no_subcommand(_context: object, argv: Argv) -> Reply:
    alternative = alternative_to(argv[0], argv[1])
    msg = f"unknown subcommand '{printable_arg(argv[1])}'" + (
        f": {alternative}" if alternative else f". Try {argv[0].decode().upper()} HELP."
    )
    raise CommandError(msg)


def lookup(argv: Argv) -> Command:
    """Return the command or subcommand that ``argv`` names, after checking its arity.

    Raises CommandError with the Redis message for an unknown command or a wrong number of arguments.
    """
    found = TABLE.get(argv[0])
    if found is None:
        found = TABLE.get(argv[0].upper())
        if found is None:
            raise CommandError(unknown_command_message(argv))
    if found.subcommands and len(argv) > 1:
        sub = found.subcommands.get(argv[1].upper())
        if sub is not None:
            found = sub
        elif found.function is _no_subcommand:
            _no_subcommand(None, argv)  # raises, so a transaction fails at queue time rather than in EXEC
    count = len(argv)
    arity = found.arity
    if (count != arity) if arity >= 0 else (count < -arity):
        found.check_arity(argv)
    return found


_UNKNOWN_BYTES_MAX: Final = 128
"""The most argument bytes that an unknown-command error quotes."""


def unknown_command_message(argv: Argv) -> str:
    """Return the text of the error for a command that does not exist."""
    alternative = alternative_to(argv[0])
    if alternative is not None:
        return f"unknown command '{printable_arg(argv[0])}': {alternative}"
    quoted = b""
    for arg in argv[1:]:
        left = _UNKNOWN_BYTES_MAX - len(quoted)
        if left <= 0:
            break
        quoted += b"'%b' " % arg[:left].partition(b"\0")[0]
    beginning = quoted.decode("utf-8", "replace")
    return f"unknown command '{printable_arg(argv[0])}', with args beginning with: {beginning}"


def all_commands() -> list[Command]:
    """Return each top-level command once, sorted by name."""
    return sorted({id(command): command for command in TABLE.values()}.values(), key=lambda command: command.name)


def all_categories() -> set[str]:
    """Return the ACL categories of all commands."""
    return {
        name
        for command in all_commands()
        for found in (command, *command.subcommands.values())
        for name in found.categories()
    }
