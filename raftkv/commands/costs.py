"""Functions that compute how much of a Lua script's step limit each command call uses. A step is about 10 ns.

A command selects its function with the ``script_cost`` argument of its declaration. The interpreter always charges a
fixed amount per command, plus the size of the arguments and the reply. A cost function adds the work that those sizes
do not reflect, such as the keys that SCAN skips. A cost may depend only on replicated state. The numbers are part of
cluster version 4, because they determine where a script is stopped. ``python -m benchmarks.scripts`` compares them with
CPU time.
"""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from raftkv.commands.registry import TABLE, Argv, Context
from raftkv.commands.traits import Cost, ExecutedCommand
from raftkv.errors import CommandError, WrongTypeError
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.store.cold import is_cold
from raftkv.store.keyspace import Database, Keyspace
from raftkv.store.sizes import charged_length
from raftkv.store.value_types.probabilistic import ProbabilisticType
from raftkv.store.value_types.registry import known_type_of
from raftkv.store.value_types.strings import STRING
from raftkv.work import JSON_COMMAND, SEARCH_QUERY, WorkBudget

PUBLISH_STEPS: Final = 500
DOCUMENT_LIMITS: Final = (JSON_COMMAND, SEARCH_QUERY)
"""The work that a declared ``script_cost``, such as that of FT.TAGVALS, already includes."""
_NO_VALUES: Final = Keyspace(1)[0]


def size_of(db: Database, key: bytes) -> int:
    """Return the length of the string or collection at ``key``. A JSON document counts as 0, because a document's size
    differs between nodes.
    """
    return charged_length(db.stored(key))


def holds_string(db: Database, key: bytes) -> bool:
    """Return whether the value at ``key`` is a string, even if it has expired. A cold value is not read."""
    value = db.stored(key)
    return value.kind == STRING.number if is_cold(value) else isinstance(value, bytes)


def integer_at(argv: Argv, at: int, default: int = 0) -> int:
    """Return the integer argument at index ``at``, or ``default`` if it is missing or malformed."""
    word = argv[at] if at < len(argv) else b""
    return int(word) if len(word) < 20 and word.removeprefix(b"-").isdigit() else default


def integer_option(argv: Argv, name: bytes, default: int) -> int:
    """Return the non-negative integer that follows the option ``name``, or ``default``."""
    args = [word.upper() for word in argv[2:] if len(word) < 20]
    return max(integer_at(args, args.index(name) + 1, default), 0) if name in args else default


def reply_length(reply: Reply) -> int:
    """Return the number of items in an array or map reply, or 0 for any other reply."""
    return len(reply) if isinstance(reply, list | dict) else 0


def no_cost(_run: ExecutedCommand) -> int:
    """Return 0. This is the cost function of commands for which a script pays only the interpreter's base charge.

    The script runtime recognizes ``no_cost`` and skips the call.
    """
    return 0


def fixed(steps: int, *, per_arg: int = 0, per_item: int = 0) -> Cost:
    """Return a cost function that charges a script ``steps`` per call, plus ``per_arg`` for each argument and
    ``per_item`` for each item of the reply.
    """
    if not per_item:
        return lambda run: steps + per_arg * len(run.argv)
    return lambda run: steps + per_arg * len(run.argv) + per_item * reply_length(run.reply)


def by_first_key(steps: int, per_unit: float) -> Cost:
    """Return a function that computes a command's cost in a Lua script, in steps. The cost grows linearly with the
    length of the value at the command's first key.
    """
    return lambda run: steps + int(per_unit * run.size_before)


def by_all_keys(steps: int, per_unit: float) -> Cost:
    """Return a function that computes a command's cost in a Lua script, in steps. The cost grows linearly with the
    total length of the values at all of the command's keys.
    """
    return lambda run: steps + int(per_unit * sum(size_of(run.db, key) for key in _keys(run.argv)))


def _keys(argv: Argv) -> list[bytes]:
    return TABLE[argv[0].upper()].keys_of(argv)


def by_size_change(steps: int, per_unit: float) -> Cost:
    """Return a function that computes a command's cost in a Lua script, in steps. The cost grows linearly with the
    change in length of the value at the command's key.
    """
    return lambda run: steps + int(per_unit * abs(size_of(run.db, run.argv[1]) - run.size_before))


def string_write(run: ExecutedCommand) -> int:
    """Return the steps that a Lua script is charged for a command that modifies a string. The write happens in place,
    so the string's size is charged only if the string grew and had to be copied.
    """
    size = size_of(run.db, run.argv[1])
    grown = size // 80 + (size - run.size_before) // 8 if size > run.size_before else 0
    return 100 * len(run.argv) + grown


def _source_sizes(run: ExecutedCommand) -> list[int]:
    """Return the sizes of the input sets of a command such as SINTER. A STORE variant's destination key is omitted."""
    command = TABLE[run.argv[0].upper()]
    return [size_of(run.db, key) for key in command.keys_of(run.argv)[command.write :]]


def difference(per_member: int) -> Cost:
    """Return the cost function of a set difference, which charges a script ``per_member`` steps per member visited.

    In each input set, the command visits at most as many members as the first set has.
    """

    def cost(run: ExecutedCommand) -> int:
        sizes = _source_sizes(run)
        return 1000 + sum(min(size, sizes[0]) for size in sizes) * per_member

    return cost


def intersection(per_member: int) -> Cost:
    """Return the cost function of a set intersection, which charges a Lua script ``per_member`` steps per lookup. The
    command looks up each member of the smallest set in every set.
    """

    def cost(run: ExecutedCommand) -> int:
        sizes = _source_sizes(run)
        return 1000 + min(sizes, default=0) * len(sizes) * per_member

    return cost


def copy_of(per_element: int) -> Cost:
    """Return the cost function of a command that copies or serializes the value at its first key."""

    def cost(run: ExecutedCommand) -> int:
        value_type, size = known_type_of(run.db.stored(run.argv[1])), run.size_before
        if isinstance(value_type, ProbabilisticType):
            return 1000 + max(size // 8, size * per_element // value_type.bytes_per_element)
        return 1000 + (size // 8 if holds_string(run.db, run.argv[1]) else size * per_element)

    return cost


DEFAULT_COST: Final = fixed(1500)
"""The steps that a script is charged for a command that declares no ``script_cost``."""


@versioned
def failed_steps(cost: Cost, run: ExecutedCommand, error: CommandError) -> int:
    """Return the ``cost`` of a command that has failed. Types are checked before any work that depends on a value's size."""
    return cost(replace(run, db=_NO_VALUES, size_before=0) if error.code == WrongTypeError.code else run)


@versioned
def counted_steps(_ctx: Context, cost: Cost | None, budgets: list[WorkBudget]) -> int:
    """Return what a script pays for the budgets of a command, in addition to its ``cost``."""
    steps = 0
    for work in budgets:
        if cost is DEFAULT_COST or work.limit not in DOCUMENT_LIMITS:
            steps += work.spent * work.limit.unit_steps
    return steps
