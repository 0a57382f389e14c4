"""No command stores a value that a schema or a CHECK hook forbids, and a stream's hook sees each record once."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from fnmatch import fnmatchcase
from typing import Any, Final

from chaos.fuzz import arguments, lua
from chaos.fuzz.checks import CheckError, check_equal
from chaos.fuzz.contents import Contents, Location, differences
from chaos.fuzz.oracles.base import Applied
from raftkv.machine.batch import WAITING

_ADDS_CHECK: Final = re.compile(rb"HOOK\.ADD|SCHEMA\.SET", re.IGNORECASE)


def _is_number_up_to(value: object, maximum: int) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and value <= maximum


def _is_record(value: object) -> bool:
    return isinstance(value, dict) and len(value) <= 5 and _is_number_up_to(value.get("n", 0), 2)


_SCHEMA_TESTS: Final[dict[bytes, Callable[[object], bool]]] = {
    arguments.NUMBER_SCHEMA: lambda value: _is_number_up_to(value, 50),
    arguments.RECORD_SCHEMA: _is_record,
}
"""What each schema demands, written without a validator."""


class CheckOracle:
    """Tests every value that an entry has stored against the schemas and CHECK hooks of its key."""

    def check(self, applied: Applied, /) -> None:
        if any(_ADDS_CHECK.search(group.data) for group in applied.step.groups):
            return  # a value may be older than its check
        for location in differences(applied.before, applied.after):
            old, new = applied.before.get(location), applied.after.get(location)
            if new is not None and (old is None or old.packed != new.packed) and not _was_put_back(applied, *location):
                _check_hooks(applied, *location)
                _check_schemas(applied, *location)


def _was_put_back(applied: Applied, database: int, key: bytes) -> bool:
    """Return whether the entry has reported that an undelivered element made the key invalid."""
    return any(
        group.kind == WAITING or b"PUTBACK" in bytes(group.data).upper() for group in applied.step.groups
    ) and any(row[b"key"] == key and b"was put back" in row[b"error"] for row in applied.read(database, b"HOOK.ERRORS"))


def _matching(rows: Any, key: bytes) -> Iterator[Any]:
    """Yield the hooks or schemas that apply to a key, leaving out those with an unusual pattern."""
    return (row for row in rows if row[b"pattern"] in arguments.HOOK_PATTERNS and fnmatchcase(key, row[b"pattern"]))


def _check_hooks(applied: Applied, database: int, key: bytes) -> None:
    hooks = _matching(applied.read(database, b"HOOK.LIST"), key)
    if any(hook[b"phase"].upper() == b"CHECK" and hook[b"function"] == b"is_small" for hook in hooks):
        measure = lua.LENGTH_COMMANDS.get(applied.after[database, key].type_name)
        if measure is None or applied.read(database, measure.encode(), key) > lua.SMALL_LENGTH:
            raise CheckError("a value bypassed a CHECK hook", f"{key!r} in database {database}")


def _check_schemas(applied: Applied, database: int, key: bytes) -> None:
    for schema in _matching(applied.read(database, b"SCHEMA.LIST"), key):
        test = _SCHEMA_TESTS.get(applied.read(database, b"SCHEMA.GET", schema[b"name"]))
        if test is not None and not test(_as_json(applied, database, key)):
            raise CheckError("a value bypassed a schema", f"{key!r} in database {database}")


def _as_json(applied: Applied, database: int, key: bytes) -> object:
    """Return the value that a schema sees, or None if there is none."""
    type_name = applied.after[database, key].type_name
    if type_name == "hash":
        return applied.read(database, b"HGETALL", key)
    read = {"string": b"GET", "ReJSON-RL": b"JSON.GET"}.get(type_name)
    try:
        return None if read is None else json.loads(applied.read(database, read, key))
    except ValueError:
        return None


class StreamOracle:
    """Compares the counter that the function ``tally`` keeps for a stream with the outcome of each XADD."""

    def check(self, applied: Applied, /) -> None:
        argv = applied.command
        if argv is None or len(argv) < 2 or argv[0].upper() != b"XADD" or applied.may_have_side_effects:
            return
        database, key = applied.step.groups[0].database, argv[1]
        hooks = [hook for hook in applied.read(database, b"HOOK.LIST") if hook[b"phase"].upper() == b"AFTER"]
        if any(hook[b"function"] != b"tally" or hook[b"pattern"] not in arguments.HOOK_PATTERNS for hook in hooks):
            return
        errors = applied.read(database, b"HOOK.ERRORS", b"COUNT", b"1")
        if errors and errors[0][b"index"] == applied.step.position:
            return
        calls = sum(b"XADD" in map(bytes.upper, hook[b"commands"] or [b"XADD"]) for hook in _matching(hooks, key))
        counter = database, lua.TALLY_PREFIX + key
        expected = calls if applied.has_succeeded and applied.result[0] is not None else 0
        found = _count(applied.after, counter) - _count(applied.before, counter)
        check_equal("a hook did not run once for a record", (key, expected), (key, found))


def _count(contents: Contents, location: Location) -> int:
    return int(contents[location].packed) if location in contents else 0
