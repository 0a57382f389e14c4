"""HISTORY.REVERT: gives keys their past values again.

The log is never rewound. A revert is an ordinary write, so sessions and watches stay valid, and it becomes part of the
history itself. All changes are worked out before the first is made, so an error leaves every key as it is.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import starmap, zip_longest
from operator import eq
from typing import Any, Final

from raftkv.commands import costs
from raftkv.commands.events import GENERIC, emits_or_deletes
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.routing import Route, Routing
from raftkv.commands.traits import Growth, KeyPrefix, KeywordKeys
from raftkv.commands.write_sets import KeyWrite, check_writes, write_all
from raftkv.errors import CommandError
from raftkv.history.limits import admit_key
from raftkv.history.lookup import covering_rule, parse_point
from raftkv.history.rule import Rule
from raftkv.history.versions import Point, Version
from raftkv.protocol.replies import Reply
from raftkv.store.expiring_hash import ExpiringHash
from raftkv.store.keyspace import Database
from raftkv.store.sizes import is_container
from raftkv.store.value_types.registry import value_type_of
from raftkv.versions import V9
from raftkv.work import HISTORY_REVERT, WorkBudget

_SYNTAX: Final = "<INDEX index | TIME unix-time-milliseconds> <KEY key | PREFIX prefix> [DRYRUN]"
_KEY_FLAGS: Final = "RW access update delete"
_ELEMENT_BYTES: Final = 16
"""What an element of a current value counts toward the work limit. The real size is unknown while a value is cold."""
_SCANNED_VERSION_STEPS: Final = 20


def _restored(db: Database, key: bytes, version: Version | None) -> KeyWrite:
    """Return the write that restores a version. Deadlines are absolute, so what has expired since stays gone."""
    if version is None or version.is_deleted or (version.expires_ms is not None and version.expires_ms <= db.now_ms):
        return KeyWrite(key)
    value = version.value()
    if type(value) is ExpiringHash and not value.has_live_fields(db.now_ms):
        return KeyWrite(key)
    return KeyWrite(key, db.without_expired_fields(value), version.expires_ms)


def _is_current(db: Database, write: KeyWrite) -> bool:
    """Return whether the write would change nothing."""
    if write.value is None or write.key not in db:
        return write.value is None and write.key not in db
    if db.expire_at(write.key) != write.expire_at_ms:
        return False
    current = db.without_expired_fields(db.peek(write.key))
    is_alike = value_type_of(current) is value_type_of(write.value) and len(current) == len(write.value)
    return is_alike and _same(current, write.value)


def _same(one: Any, other: Any) -> bool:
    digest_parts = value_type_of(one).digest_parts
    return all(starmap(eq, zip_longest(digest_parts(one), digest_parts(other))))


def _plan(ctx: Context, rule: Rule, point: Point, keys: Iterable[bytes]) -> list[KeyWrite]:
    db, work = ctx.db, WorkBudget(HISTORY_REVERT, ctx)
    writes = []
    for position, key in enumerate(keys):
        version, current = rule.version_at(key, point), db.stored(key)
        replaced = 0 if current is None else len(current) * (_ELEMENT_BYTES if is_container(current) else 1)
        admit_key(ctx, work, position, replaced + (0 if version is None else len(version.packed)))
        write = _restored(db, key, version)
        if not _is_current(db, write):
            writes.append(write)
    return writes


def _target(kind: bytes, argv: Argv) -> list[bytes]:
    return argv[4:5] if len(argv) > 4 and argv[3].upper() == kind else []


@command(
    "HISTORY.REVERT",
    arity=-5,
    flags="write denyoom",
    group="history",
    since="raftkv 0.1.0",
    version=V9,
    syntax=_SYNTAX,
    complexity="O(N + M) for N versions since the point and the size M of the values",
    summary="Atomically return a key, or all keys with a prefix, to an earlier point. Returns how many keys were "
    "restored and deleted; DRYRUN only counts them.",
    key_finder=lambda argv: _target(b"KEY", argv),
    key_flags=_KEY_FLAGS,
    keyword_keys=(KeywordKeys(_KEY_FLAGS, "KEY", 3),),
    key_prefixes=lambda argv: [KeyPrefix(prefix, _KEY_FLAGS) for prefix in _target(b"PREFIX", argv)],
    events=emits_or_deletes(b"restore", GENERIC),
    script_cost=costs.fixed(2000),
    checks_writes=True,
    growth=Growth.REPORTED,
    routing=Routing(Route.PREFIX),
)
def revert(ctx: Context, argv: Argv) -> Reply:
    kind, name, options = argv[3].upper(), argv[4], [word.upper() for word in argv[5:]]
    if kind not in {b"KEY", b"PREFIX"} or options not in ([], [b"DRYRUN"]):
        raise CommandError(f"syntax error: HISTORY.REVERT {_SYNTAX}")
    rule = covering_rule(ctx, name)
    point = parse_point(ctx, argv[1], argv[2])
    keys: Iterable[bytes] = [name]
    if kind == b"PREFIX":
        point = point._replace(spans_shards=True)  # in its dry run too
        keys = rule.changed_since(point, name)
        ctx.charge(_SCANNED_VERSION_STEPS * rule.versions)
    writes = _plan(ctx, rule, point, keys)
    if not options:
        write_all(ctx, ctx.db_index, writes)
    elif ctx.keyspace.slot_states is not None:  # a dry run decides whether a revert across shards may commit
        check_writes(ctx, ctx.db_index, writes)
    deleted = sum(write.value is None for write in writes)
    return {b"restored": len(writes) - deleted, b"deleted": deleted}
