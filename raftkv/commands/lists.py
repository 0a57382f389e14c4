"""List commands.

Both ends of a list are O(1), and the middle is reached from the nearer end. The cost of a search is the distance to
the match rather than the length of the list.

Source: https://redis.io/docs/latest/commands/?group=list, version 7.0.
"""

from __future__ import annotations

from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.args import INT64_MAX, INT64_MIN, parse_int, parse_mpop, syntax_error, wrong_arity
from raftkv.commands.events import emits, list_move_events, multi_pop_events
from raftkv.commands.held_values import may_be_paged, reply_bytes, scan_budget
from raftkv.commands.key_finders import counted_keys
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.request_memory import ELEMENT_BYTES, UNCHECKED_ELEMENTS_MAX, elements_max
from raftkv.commands.traits import ExecutedCommand
from raftkv.errors import CommandError
from raftkv.fast import ListValue
from raftkv.protocol.replies import NIL_ARRAY, OK, Reply
from raftkv.store.value_types.lists import LIST

NEGATIVE_COUNT: Final = "value is out of range, must be positive"
_SINGLE_DELETIONS_MAX: Final = 64
"""For more deletions, the memory budget must allow for a copy of the list."""
RANK_IS_ZERO: Final = (
    "RANK can't be zero: use 1 to start from the first match, 2 from the second ... "
    "or use negative to start from the end of the list"
)


# -------------------------------------------------------------------- push
_PUSH: Final[dict[str, Any]] = {
    "arity": -3,
    "flags": "write denyoom fast",
    "keys": (1, 1, 1),
    "group": "list",
    "key_flags": "RW insert",
    "script_cost": costs.no_cost,
    "syntax": "key element [element ...]",
    "complexity": "O(1) for each element",
}


@command("LPUSH", since="1.0.0", summary="Prepend elements to a list, one at a time. Returns the new length.", **_PUSH)
def lpush(ctx: Context, argv: Argv) -> Reply:
    db, key = ctx.db, argv[1]
    items: ListValue | None = db.typed(key, ListValue)
    if items is None:
        items = ListValue(argv[:1:-1])
        db.set(key, items)
        return len(items)
    if len(argv) == 3:
        items.appendleft(argv[2])
    else:
        items.extendleft(argv[2:])
    db.touch(key)
    return len(items)


@command("RPUSH", since="1.0.0", summary="Append elements to a list. Returns the new length.", **_PUSH)
def rpush(ctx: Context, argv: Argv) -> Reply:
    db, key = ctx.db, argv[1]
    items: ListValue | None = db.typed(key, ListValue)
    if items is None:
        items = ListValue(argv[2:])
        db.set(key, items)
        return len(items)
    if len(argv) == 3:
        items.append(argv[2])
    else:
        items.extend(argv[2:])
    db.touch(key)
    return len(items)


@command(
    "LPUSHX",
    since="2.2.0",
    summary="Like LPUSH, but only if the list exists. Returns 0 otherwise.",
    events=emits(b"lpush"),
    **_PUSH,
)
def lpushx(ctx: Context, argv: Argv) -> Reply:
    return lpush(ctx, argv) if ctx.db.typed(argv[1], ListValue) is not None else 0


@command(
    "RPUSHX",
    since="2.2.0",
    summary="Like RPUSH, but only if the list exists. Returns 0 otherwise.",
    events=emits(b"rpush"),
    **_PUSH,
)
def rpushx(ctx: Context, argv: Argv) -> Reply:
    return rpush(ctx, argv) if ctx.db.typed(argv[1], ListValue) is not None else 0


# -------------------------------------------------------------------- pop
_POP: Final[dict[str, Any]] = {
    "arity": -2,
    "flags": "write fast",
    "keys": (1, 1, 1),
    "group": "list",
    "since": "1.0.0",
    "key_flags": "RW access delete",
    "script_cost": costs.no_cost,
    "syntax": "key [count]",
    "complexity": "O(N) for N elements taken",
}


@command("LPOP", summary="Remove and return the first element of a list, or the first count elements.", **_POP)
def lpop(ctx: Context, argv: Argv) -> Reply:
    return _pop(ctx, argv, left=True)


@command("RPOP", summary="Remove and return the last element of a list, or the last count elements.", **_POP)
def rpop(ctx: Context, argv: Argv) -> Reply:
    return _pop(ctx, argv, left=False)


def _pop(ctx: Context, argv: Argv, *, left: bool) -> Reply:
    db, key = ctx.db, argv[1]
    if len(argv) == 2:
        items: ListValue | None = db.typed(key, ListValue)
        if items is None:
            return None
        item = items.popleft() if left else items.pop()
        db.touch_or_drop(key, items)
        return item
    if len(argv) > 3:
        raise wrong_arity(argv)
    count = parse_int(argv[2], NEGATIVE_COUNT, low=0)
    items = db.typed(key, ListValue)
    if items is None:
        return NIL_ARRAY
    if not count:
        return []
    taken = _take(ctx, items, count, left=left)
    db.touch_or_drop(key, items)
    return taken


def _take(ctx: Context, items: ListValue, count: int, *, left: bool) -> list[bytes]:
    """Pop up to ``count`` elements from the left or right end of a list, and return them in the order popped."""
    count = min(count, length := len(items))
    require_range(ctx, items, *((0, count) if left else (length - count, length)))
    if ctx.memory is not None:
        ctx.memory.hold(count * ELEMENT_BYTES)
    if left:
        taken = items.slice(0, count)
        items.trim(count, length)
    else:
        taken = items.slice(length - count, length)
        taken.reverse()
        items.trim(0, length - count)
    return taken


@command(
    "LMPOP",
    arity=-4,
    flags="write movablekeys",
    key_finder=counted_keys,
    group="list",
    since="7.0.0",
    summary="Pop elements from the first non-empty list. Returns its key and the elements.",
    key_flags="RW access delete",
    events=multi_pop_events,
    script_cost=costs.fixed(300, per_arg=50),
    syntax="numkeys key [key ...] <LEFT | RIGHT> [COUNT count]",
    complexity="O(K + M) for K keys and M elements taken",
)
def lmpop(ctx: Context, argv: Argv) -> Reply:
    keys, left, count = parse_mpop(argv, b"LEFT", b"RIGHT")
    found = pop_first(ctx, keys, count, left=left)
    return NIL_ARRAY if found is None else list(found)


def pop_first(ctx: Context, keys: list[bytes], count: int, *, left: bool) -> tuple[bytes, list[bytes]] | None:
    """Pop up to ``count`` elements from the first non-empty list. Return (key, elements), or None if all are empty."""
    db = ctx.db
    for key in keys:
        items: ListValue | None = db.typed(key, ListValue)
        if items is not None:
            taken = _take(ctx, items, count, left=left)
            db.touch_or_drop(key, items)
            return key, taken
    return None


# -------------------------------------------------------------------- read
@command(
    "LLEN",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="list",
    since="1.0.0",
    summary="Get the length of a list.",
    key_flags="RO",
    script_cost=costs.no_cost,
    syntax="key",
)
def llen(ctx: Context, argv: Argv) -> Reply:
    items: ListValue | None = ctx.db.typed(argv[1], ListValue)
    return 0 if items is None else len(items)


def _index_cost(run: ExecutedCommand) -> int:
    """Return the cost of reaching a list index from the nearer end."""
    start = abs(costs.integer_at(run.argv, 2))
    return 100 + max(min(start, run.size_before - start), 0) // (1 if run.argv[0].upper() == b"LRANGE" else 16)


@command(
    "LRANGE",
    arity=4,
    flags="readonly",
    keys=(1, 1, 1),
    group="list",
    since="1.0.0",
    summary="Get an inclusive range of list elements. Negative indexes count from the end.",
    script_cost=_index_cost,
    syntax="key start stop",
    complexity="O(S + N) for N elements, S positions from the nearer end",
)
def lrange(ctx: Context, argv: Argv) -> Reply:
    start, stop = parse_int(argv[2]), parse_int(argv[3])
    items: ListValue | None = ctx.db.typed(argv[1], ListValue)
    if items is None:
        return []
    start, end = _bounds(start, stop, len(items))
    require_range(ctx, items, start, end)
    return items.slice(start, end)


def require_range(ctx: Context, items: ListValue, start: int, stop: int, each: int = ELEMENT_BYTES) -> None:
    """Call this before a command takes a range of a list into memory. Raises LimitError."""
    if ctx.keyspace.job_limits is not None and stop - start > 1 and may_be_paged(ctx):
        ctx.require_elements(stop - start, each)
        if size := reply_bytes(items.bytes_between(start, stop)):
            ctx.require_memory(size + (stop - start) * each)
            ctx.expect(size // 8)
    elif stop - start > UNCHECKED_ELEMENTS_MAX:
        ctx.require_elements(stop - start, each, of=(items,))


def _bounds(start: int, stop: int, length: int) -> tuple[int, int]:
    """Convert a Redis range (inclusive, negative from the end) to a half-open range in ``0..length``, or (0, 0) if
    empty.
    """
    if start < 0:
        start = start + length if start > -length else 0
    end = stop + length + 1 if stop < 0 else stop + 1 if stop < length else length
    return (start, end) if start < end else (0, 0)


@command(
    "LINDEX",
    arity=3,
    flags="readonly",
    keys=(1, 1, 1),
    group="list",
    since="1.0.0",
    summary="Get the list element at an index, or nil if it is out of range. Negative indexes count from the end.",
    script_cost=_index_cost,
    syntax="key index",
    complexity="O(N) at a distance of N from the nearer end",
)
def lindex(ctx: Context, argv: Argv) -> Reply:
    items: ListValue | None = ctx.db.typed(argv[1], ListValue)
    if items is None:
        return None
    at = parse_int(argv[2])
    return items[at] if -len(items) <= at < len(items) else None


def _lpos_cost(run: ExecutedCommand) -> int:
    """Return the cost of LPOS, which stops at the first match unless options are given."""
    found = len(run.argv) == 3 and isinstance(run.reply, int)
    return 200 + (run.reply if found else run.size_before) * 5


@command(
    "LPOS",
    arity=-3,
    flags="readonly",
    keys=(1, 1, 1),
    group="list",
    since="6.0.6",
    summary="Find the index of a matching list element, or the indexes of several matches.",
    script_cost=_lpos_cost,
    syntax="key element [RANK rank] [COUNT num-matches] [MAXLEN len]",
    complexity="O(N) for N elements examined, MAXLEN at most",
)
def lpos(ctx: Context, argv: Argv) -> Reply:
    rank, count, maxlen = _lpos_options(argv[3:])
    items: ListValue | None = ctx.db.typed(argv[1], ListValue)
    if items is None:
        return None if count is None else []
    length = len(items)
    skip = min(abs(rank) - 1, length)
    wanted = length if count == 0 else min(count or 1, length)
    most = skip + wanted if rank > 0 else -skip - wanted
    offsets = _matches(ctx, items, argv[2], min(maxlen or length, length), most)[skip:]
    found = offsets if rank > 0 else [length - 1 - offset for offset in offsets]
    if count is None:
        return found[0] if found else None
    return found


def _lpos_options(options: list[bytes]) -> tuple[int, int | None, int]:
    """Parse the options of LPOS into (rank, count or None if absent, maxlen or 0 for no limit)."""
    rank, count, maxlen = 1, None, 0
    for name, raw in zip(options[::2], options[1::2], strict=False):
        match name.upper():
            case b"RANK":
                rank = parse_int(raw)
                if rank == 0:
                    raise CommandError(RANK_IS_ZERO)
                if rank == INT64_MIN:
                    raise CommandError(f"value is out of range, value must between {-INT64_MAX} and {INT64_MAX}")
            case b"COUNT":
                count = parse_int(raw, "COUNT can't be negative", low=0)
            case b"MAXLEN":
                maxlen = parse_int(raw, "MAXLEN can't be negative", low=0)
            case _:
                raise syntax_error()
    if len(options) % 2:
        raise syntax_error()
    return rank, count, maxlen


def _matches(ctx: Context, items: ListValue, element: bytes, stop: int, most: int) -> list[int]:
    """Like :meth:`ListValue.find`, within the budgets of memory and work."""
    if abs(most) <= UNCHECKED_ELEMENTS_MAX:
        return _find(ctx, items, element, stop, most)
    # The budget is checked at each multiple of UNCHECKED_ELEMENTS_MAX matches.
    refused = (elements_max(ctx, ELEMENT_BYTES) // UNCHECKED_ELEMENTS_MAX + 1) * UNCHECKED_ELEMENTS_MAX
    found = _find(ctx, items, element, stop, max(-refused, min(most, refused)))
    if len(found) == refused:
        ctx.require_elements(refused)
    return found


def _find(ctx: Context, items: ListValue, element: bytes, stop: int, most: int) -> list[int]:
    if ctx.keyspace.job_limits is None or (budget := scan_budget(ctx)) is None:  # the first test only saves calls
        return items.find(element, stop, most)
    return LIST.pageable(items).find(element, stop, most, budget.examine)


# -------------------------------------------------------------------- change
@command(
    "LSET",
    arity=4,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="list",
    since="1.0.0",
    summary="Set the list element at an index. Negative indexes count from the end.",
    key_flags="RW update",
    script_cost=_index_cost,
    syntax="key index element",
    complexity="O(N) at a distance of N from the nearer end",
)
def lset(ctx: Context, argv: Argv) -> Reply:
    items: ListValue | None = ctx.db.typed(argv[1], ListValue)
    if items is None:
        raise CommandError("no such key")
    at = parse_int(argv[2])
    if not -len(items) <= at < len(items):
        raise CommandError("index out of range")
    items[at] = argv[3]
    ctx.db.touch(argv[1])
    return OK


@command(
    "LTRIM",
    arity=4,
    flags="write",
    keys=(1, 1, 1),
    group="list",
    since="1.0.0",
    summary="Trim a list to an inclusive range.",
    key_flags="RW delete",
    script_cost=costs.by_size_change(400, 5),
    syntax="key start stop",
    complexity="O(N) for N elements dropped",
)
def ltrim(ctx: Context, argv: Argv) -> Reply:
    start, stop, db = parse_int(argv[2]), parse_int(argv[3]), ctx.db
    items: ListValue | None = db.typed(argv[1], ListValue)
    if items is None:
        return OK
    start, end = _bounds(start, stop, length := len(items))
    if end == 0:
        db.delete(argv[1])
        return OK
    ctx.hold_memory((length - end + start) * ELEMENT_BYTES)
    items.trim(start, end)
    db.touch(argv[1])
    return OK


def _edit_cost(run: ExecutedCommand) -> int:
    return 200 + run.examined * 4


@command(
    "LREM",
    arity=4,
    flags="write",
    keys=(1, 1, 1),
    group="list",
    since="1.0.0",
    summary="Remove matching list elements: the first count, the last -count, or all if count is 0. Returns the number removed.",
    key_flags="RW delete",
    script_cost=_edit_cost,
    syntax="key count element",
    complexity="O(N) for N elements in the list",
)
def lrem(ctx: Context, argv: Argv) -> Reply:
    count = parse_int(argv[2])
    items: ListValue | None = ctx.db.typed(argv[1], ListValue)
    if items is None:
        return 0
    length = len(items)
    wanted = abs(count) if 0 < abs(count) < length else length
    offsets = _matches(ctx, items, argv[3], length, wanted if count >= 0 else -wanted)
    ctx.examined = offsets[0] if len(offsets) == wanted == 1 else length
    if not offsets:
        return 0
    ctx.take_elements(
        length if len(offsets) > _SINGLE_DELETIONS_MAX else len(offsets), of=() if may_be_paged(ctx) else (items,)
    )
    items.delete_at(offsets if count >= 0 else [length - 1 - offset for offset in reversed(offsets)])
    ctx.db.touch_or_drop(argv[1], items)
    return len(offsets)


@command(
    "LINSERT",
    arity=5,
    flags="write denyoom",
    keys=(1, 1, 1),
    group="list",
    since="2.2.0",
    summary="Insert an element before or after the first occurrence of a pivot. Returns the new length, or -1 if the pivot is not found.",
    key_flags="RW insert",
    script_cost=_edit_cost,
    syntax="key <BEFORE | AFTER> pivot element",
    complexity="O(N) for a pivot N positions from the head",
)
def linsert(ctx: Context, argv: Argv) -> Reply:
    where = argv[2].upper()
    if where not in {b"BEFORE", b"AFTER"}:
        raise syntax_error()
    items: ListValue | None = ctx.db.typed(argv[1], ListValue)
    if items is None:
        return 0
    at = next(iter(_find(ctx, items, argv[3], len(items), 1)), None)
    ctx.examined = len(items) if at is None else at
    if at is None:
        return -1
    items.insert(at if where == b"BEFORE" else at + 1, argv[4])
    ctx.db.touch(argv[1])
    return len(items)


# -------------------------------------------------------------------- move
@command(
    "LMOVE",
    arity=5,
    flags="write denyoom",
    keys=(1, 2, 1),
    group="list",
    since="6.2.0",
    summary="Pop an element from one end of a list and push it onto one end of the same or another list.",
    key_flags=("RW access delete", "RW insert"),
    events=list_move_events,
    script_cost=costs.fixed(300, per_arg=50),
    syntax="source destination <LEFT | RIGHT> <LEFT | RIGHT>",
)
def lmove(ctx: Context, argv: Argv) -> Reply:
    from_left, to_left = is_left(argv[3]), is_left(argv[4])
    return move(ctx, argv[1], argv[2], from_left=from_left, to_left=to_left)


@command(
    "RPOPLPUSH",
    arity=3,
    flags="write denyoom",
    keys=(1, 2, 1),
    group="list",
    since="1.2.0",
    summary="Equivalent to LMOVE with RIGHT LEFT.",
    key_flags=("RW access delete", "RW insert"),
    events=list_move_events,
    script_cost=costs.fixed(300, per_arg=50),
    syntax="source destination",
)
def rpoplpush(ctx: Context, argv: Argv) -> Reply:
    return move(ctx, argv[1], argv[2], from_left=False, to_left=True)


def is_left(raw: bytes) -> bool:
    """Return True for LEFT and False for RIGHT. Raises CommandError for anything else."""
    end = raw.upper()
    if end not in {b"LEFT", b"RIGHT"}:
        raise syntax_error()
    return end == b"LEFT"


def move(ctx: Context, source: bytes, target: bytes, *, from_left: bool, to_left: bool) -> bytes | None:
    """Move one element between lists and return it. Return None if the source does not exist."""
    db = ctx.db
    items: ListValue | None = db.typed(source, ListValue)
    if items is None:
        return None
    target_items: ListValue | None = db.typed(target, ListValue)
    if may_be_paged(ctx):  # the element may come from disk, and stay in memory
        ctx.hold_memory(size := len(items[0 if from_left else -1]))
        ctx.keyspace.loads.element_moved(size)
    item = items.popleft() if from_left else items.pop()
    if target_items is None:
        db.set(target, ListValue((item,)))
    else:
        if to_left:
            target_items.appendleft(item)
        else:
            target_items.append(item)
        db.touch(target)
    # Source and target may be the same list, so whether it is empty is known only now.
    db.touch_or_drop(source, items)
    return item
