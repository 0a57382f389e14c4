"""The BRANCH commands. Branch names are global, so those that name an existing one work from any linearizable database.

Key patterns in ACLs apply to all databases alike, so they cover the keys of a branch too. The commands here use keys
without naming them, and need access to all that they could use.

Scripts cannot diff or merge. Both hash whole values, and a script cannot be charged for those bytes alike on every
replica without loading the cold ones.
"""

from __future__ import annotations

from functools import partial
from itertools import starmap
from typing import Final

from raftkv.branches.base import branch_bytes
from raftkv.branches.changes import ADDED, CHANGED, DELETED, WORK_MAX, Comparison
from raftkv.branches.creation import Proposal, create_branch
from raftkv.branches.merge import Strategy, merge
from raftkv.branches.table import Branch, Branches
from raftkv.commands import costs
from raftkv.commands.args import parse_int, printable_arg, syntax_error
from raftkv.commands.dump_restore import restore
from raftkv.commands.events import GENERIC, emits_or_deletes, no_events
from raftkv.commands.glob import compile_glob
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import ANY_SHARD, CATALOG, Route, Routing
from raftkv.commands.scan_args import page_access, parse_page_options
from raftkv.commands.slots import check_sees_all_documents
from raftkv.commands.traits import Growth, KeyPrefix, NewOptions, always
from raftkv.errors import CommandError, LimitError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.slots import SLOTS
from raftkv.versions import LATEST, V9, V10, V11

_DIFF_WORK_MAX: Final = WORK_MAX // 5
_STEPS_PER_WORK: Final = 1000
_OWN_SLOTS: Final = b"SHARD"
"""Follows the options of BRANCH.DIFF if the caller asks every shard."""
_ONLY_RESTORED: Final = b"ONLYRESTORED"
_branch_command = partial(command, group="branches", since="raftkv 0.1.0", version=V9)


@versioned
def _find_table(ctx: Context) -> Branches | None:
    """Return the table, or None if there is no branch. Raises CommandError where branches are not supported."""
    if ctx.db.eventual:
        raise LimitError(
            f"database {ctx.db_index} is eventual and has no branches, because its changes have no total order. "
            "Use a linearizable database"
        )
    return Branches.find(ctx.keyspace)


def _require_branch(ctx: Context, name: bytes) -> Branch:
    table = _find_table(ctx)
    if table is None or name not in table.by_name:
        raise CommandError(f"no such branch '{printable_arg(name)}'; BRANCH.LIST lists the branches")
    return table.by_name[name]


@_branch_command(
    "BRANCH.CREATE",
    arity=-2,
    flags="write denyoom dangerous noscript",
    syntax="name [DB number] [NOINDEXES]",
    complexity="O(1) in the number of keys; indexes are built in the background",
    summary="Make an unused database, by default the highest, an isolated and writable copy of the selected one. "
    "Returns its number. NOINDEXES leaves out the JSON and search indexes.",
    reads_any_key=always,
    events=no_events,
    growth=Growth.REPORTED,
    routing=CATALOG,
)
def create(ctx: Context, argv: Argv) -> Reply:
    _find_table(ctx)
    number, indexes, proposal = None, True, None
    if ctx.keyspace.slot_states is not None:
        argv, proposal = Proposal.split(argv)
    words = iter(argv[2:])
    for word in map(bytes.upper, words):
        if word == b"NOINDEXES":
            indexes = False
        elif word == b"DB" and (value := next(words, None)) is not None:
            number = parse_int(value)
        else:
            raise syntax_error()
    return create_branch(ctx, argv[1], number, proposal, indexes=indexes)


@_branch_command(
    "BRANCH.LIST",
    arity=1,
    flags="readonly",
    complexity="O(N) for N branches",
    summary="List the branches, oldest first, each with its database, its parent and when it was created.",
    script_cost=costs.fixed(500, per_item=300),
    routing=ANY_SHARD,
)
def list_branches(ctx: Context, _argv: Argv) -> Reply:
    table = _find_table(ctx)
    return [
        {b"name": one.name, b"db": one.database, b"parent": one.parent, b"index": one.index, b"time": one.time_ms}
        for one in ([] if table is None else table.headers())
    ]


@versioned
def _diff_options(argv: Argv, _version: int = LATEST) -> Argv:
    return argv[2:-1] if len(argv) % 2 and argv[-1] == _OWN_SLOTS else argv[2:]


@_branch_command(
    "BRANCH.DIFF",
    arity=-2,
    flags="readonly noscript",
    syntax="name [CURSOR cursor] [COUNT count] [MATCH pattern]",
    complexity="O(COUNT) per call, plus the size of the values",
    summary="Iterate over the keys that a merge would add, change or delete, and mark the conflicts. Cursor 0 starts and "
    "ends the iteration.",
    key_prefixes=lambda argv: page_access(_diff_options(argv), takes_cursor=True),
    routing=Routing(
        Route.CURSOR,
        for_shard=lambda argv: [*argv, _OWN_SLOTS],
        parse=lambda argv: min(parse_page_options(argv[2:], takes_cursor=True).cursor, SLOTS - 1),
    ),
)
def diff(ctx: Context, argv: Argv) -> Reply:
    words = _diff_options(argv, ctx.version)
    options = parse_page_options(words, takes_cursor=True)
    header, base = _require_branch(ctx, argv[1])
    if words == argv[2:]:
        check_sees_all_documents(ctx.keyspace, argv[0])
    sides, matches = Comparison(ctx.keyspace, header), compile_glob(options.pattern)
    found: list[Reply] = []
    cursor = work = 0
    for slot, rows in base.by_slot(options.cursor):  # a page holds whole slots
        if len(found) >= options.keys_max or work >= _DIFF_WORK_MAX:
            cursor = slot
            break
        ctx.expect(_STEPS_PER_WORK * sum([sides.work(key) for key, _ in rows]))  # a hash tag can fill one slot
        for key, kept in rows:
            is_match = matches(key)
            work += sides.work(key) if is_match else 1
            if is_match and (change := sides.change(key, kept)) is not None:
                found.append({b"key": key, b"change": change.kind, b"conflict": int(change.is_conflict)})
    return [b"%d" % cursor, found]


def _require_only_restored(branch: Branch) -> None:
    for key in branch.base.written_by_others():
        raise CommandError(
            f"another command than BRANCH.RESTORE has written the key '{printable_arg(key)}' to {branch.header} in database "
            f"{branch.header.database}, so nothing was done; move its keys elsewhere before you merge or drop the branch"
        )


@versioned
def _split_condition(ctx: Context, argv: Argv) -> Argv:
    """Check a last option ONLYRESTORED, and return the call without it."""
    if len(argv) < 3 or argv[-1].upper() != _ONLY_RESTORED:
        return argv
    if (table := _find_table(ctx)) is not None and argv[1] in table.by_name:
        _require_only_restored(table.by_name[argv[1]])
    return argv[:-1]


@_branch_command(
    "BRANCH.RESTORE",
    arity=-4,
    flags="write denyoom dangerous noscript",
    keys=(1, 1, 1),
    since="raftkv 0.3.0",
    version=V11,
    syntax="key ttl serialized-value [REPLACE] [ABSTTL]",
    complexity="As RESTORE",
    summary="RESTORE, unless another command has written to the selected branch on this key's shard. ONLYRESTORED is the "
    "same condition for all shards.",
    alias_of="RESTORE",
    key_flags="OW update",
    events=emits_or_deletes(b"restore", GENERIC),
    growth=Growth.AMPLIFYING,
)
def restore_in_branch(ctx: Context, argv: Argv) -> Reply:
    table = _find_table(ctx)
    for branch in () if table is None else table.by_name.values():
        if branch.header.database == ctx.db_index:
            _require_only_restored(branch)
            reply = restore(ctx, argv)
            branch.base.set_others([])
            return reply
    return restore(ctx, argv)


@_branch_command(
    "BRANCH.MERGE",
    arity=-2,
    flags="write denyoom noscript",
    new_options=NewOptions(V11, _ONLY_RESTORED, lambda argv: argv[2:]),
    syntax="name [OURS | THEIRS] [PARTIAL] [ONLYRESTORED]",
    complexity="O(N + M) for N keys written in the branch and the size M of their values",
    summary="Atomically apply the changes of a branch to its parent. If both have changed a key, OURS keeps the parent's "
    "value and THEIRS takes the branch's; otherwise nothing is merged. PARTIAL merges as much as one log entry allows.",
    key_prefixes=lambda _argv: [KeyPrefix(b"", "access update delete")],
    events=emits_or_deletes(b"restore", GENERIC),
    checks_writes=True,
    growth=Growth.REPORTED,
    routing=CATALOG,
)
def merge_branch(ctx: Context, argv: Argv) -> Reply:
    strategy, is_partial = None, False
    for word in map(bytes.upper, _split_condition(ctx, argv)[2:]):
        if word in {b"OURS", b"THEIRS"} and strategy is None:
            strategy = Strategy[word.decode()]
        elif word == b"PARTIAL":
            is_partial = True
        else:
            raise syntax_error()
    branch = _require_branch(ctx, argv[1])
    plan = merge(ctx, branch, strategy, partial=is_partial)
    counts: dict[Reply, Reply] = {kind: plan.kinds[kind] for kind in (ADDED, CHANGED, DELETED)}
    return counts | {b"conflicts": len(plan.conflicts), b"remaining": branch.base.count}


@_branch_command(
    "BRANCH.DROP",
    arity=-2,
    flags="write dangerous noscript",
    new_options=NewOptions(V10, b"IFUNCHANGED", lambda argv: argv[2:]),
    syntax="name [IFUNCHANGED] [ONLYRESTORED]",
    complexity="O(N) for N keys that the branch does not share",
    summary="Discard a branch with its changes and rules, and leave its database empty. Returns 1 if the branch existed. "
    "With IFUNCHANGED, fail if it has changes that are not merged.",
    key_prefixes=lambda _argv: [KeyPrefix(b"", "delete")],
    events=no_events,
    routing=CATALOG,
)
@versioned
def drop(ctx: Context, argv: Argv) -> Reply:
    options = [word.upper() for word in _split_condition(ctx, argv)[2:]]
    if options not in ([], [b"IFUNCHANGED"]):
        raise syntax_error()
    table = _find_table(ctx)
    if table is None or argv[1] not in table.by_name:
        return 0
    header = table.by_name[argv[1]].header
    if options and _has_changes(ctx, table.by_name[argv[1]]):
        raise CommandError(f"{header} has unmerged writes and was not dropped; BRANCH.DIFF shows them", code="CONFLICT")
    if ctx.in_transaction and header.index == ctx.index:  # an older branch took its memory before
        ctx.hold_memory(branch_bytes(ctx.keyspace[header.database]))
    table.drop(header)
    return 1


@versioned
def _has_changes(ctx: Context, branch: Branch) -> bool:
    """Return whether a merge would do anything, or whether that is too much work to tell."""
    sides = Comparison(ctx.keyspace, branch.header)
    rows = (row for _, rows in branch.base.by_slot() for row in rows)
    return branch.base.count > _DIFF_WORK_MAX or any(starmap(sides.change, rows))
