"""Comparisons with the current value of a string: the conditions of SET and DELEX, and the commands DELEX, DELIFEQ and
DIGEST. DELIFEQ follows Valkey 9, and the rest Redis 8.4.
"""

from __future__ import annotations

from typing import Final

from xxhash import xxh3_64_hexdigest

from raftkv.commands import costs
from raftkv.commands.args import wrong_arity
from raftkv.commands.events import GENERIC, emits
from raftkv.commands.registry import Argv, Context, command
from raftkv.commands.traits import always
from raftkv.errors import CommandError, WrongTypeError
from raftkv.protocol.replies import Reply
from raftkv.versions import V8

COMPARISONS: Final = (b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE")
COMPARISON_SYNTAX: Final = "IFEQ value | IFNE value | IFDEQ digest | IFDNE digest"
HASHED_BYTES_PER_STEP: Final = 64
"""The length of a string that a script may compare or hash for one step."""
_DIGEST_LENGTH: Final = 16


def _digest_of(value: bytes) -> bytes:
    return xxh3_64_hexdigest(value).encode()


def holds(comparison: bytes, operand: bytes, value: bytes | None) -> bool:
    """Return whether ``value`` passes one of the :data:`COMPARISONS`. A missing value differs from everything.

    Raises CommandError for a malformed digest.
    """
    if value is None:
        is_equal = False
    elif comparison in (b"IFEQ", b"IFNE"):
        is_equal = value == operand
    elif len(operand) == _DIGEST_LENGTH:
        is_equal = _digest_of(value) == operand.lower()
    else:
        raise CommandError(f"must be exactly {_DIGEST_LENGTH} hexadecimal characters")
    return is_equal == comparison.endswith(b"EQ")


@command(
    "DIGEST",
    arity=2,
    flags="readonly fast",
    keys=(1, 1, 1),
    group="string",
    since="8.4.0",
    version=V8,
    syntax="key",
    complexity="O(N) in the length of the string",
    summary="Get the XXH3 hash of a string in hexadecimal, for the IFDEQ and IFDNE options of SET and DELEX.",
    script_cost=costs.by_first_key(200, 1 / HASHED_BYTES_PER_STEP),
)
def digest(ctx: Context, argv: Argv) -> Reply:
    value = ctx.db.typed(argv[1], bytes)
    return None if value is None else _digest_of(value)


@command(
    "DELEX",
    arity=-2,
    flags="write fast",
    keys=(1, 1, 1),
    group="string",
    since="8.4.0",
    version=V8,
    syntax=f"key [{COMPARISON_SYNTAX}]",
    complexity="O(N) in the length of the string, if it is compared",
    summary="Delete a key, optionally only if its string or digest passes a comparison. Returns 1 if it was deleted.",
    key_flags="RW delete variable_flags",
    call_key_flags=lambda argv: "RW delete" if len(argv) > 2 else "RM delete",
    events=emits(b"del", GENERIC),
    script_cost=lambda run: 200 + (run.size_before // HASHED_BYTES_PER_STEP if len(run.argv) > 2 else 0),
    if_absent=lambda argv: len(argv) > 2,
)
def delex(ctx: Context, argv: Argv) -> Reply:
    if len(argv) not in (2, 4):
        raise wrong_arity(argv)
    db, key = ctx.db, argv[1]
    if key not in db:
        return 0
    if len(argv) == 4:
        try:
            value = db.typed(key, bytes)
        except WrongTypeError:
            raise CommandError("Key should be of string type if conditions are specified") from None
        if argv[2].upper() not in COMPARISONS:
            raise CommandError("Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE")
        if not holds(argv[2].upper(), argv[3], value):
            return 0
    db.delete(key)
    return 1


@command(
    "DELIFEQ",
    arity=3,
    flags="write fast",
    keys=(1, 1, 1),
    group="string",
    since="Valkey 9.0.0",
    version=V8,
    syntax="key value",
    complexity="O(N) in the length of the value",
    summary="Delete a key if it holds this string. Returns 1 if it was deleted.",
    key_flags="RM delete",
    events=emits(b"del", GENERIC),
    script_cost=costs.fixed(200),
    if_absent=always,
)
def delifeq(ctx: Context, argv: Argv) -> Reply:
    if ctx.db.typed(argv[1], bytes) != argv[2]:
        return 0
    ctx.db.delete(argv[1])
    return 1
