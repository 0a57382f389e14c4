"""Translates the commands that Redis (up to 8.8) and Valkey 9 write to replicas and AOF files into raftkv commands.

Translation is needed even if the application uses no new commands: Redis 8 propagates HINCRBYFLOAT as HSETEX.

Redis propagates only commands that took effect, so conditions (IFEQ, FNX ...) are not evaluated again.
"""

from __future__ import annotations

import io
import math
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Final, TypeAlias

from msgspec import structs

from raftkv.commands.args import printable_arg
from raftkv.commands.hashes.options import TIME_OPTIONS
from raftkv.commands.registry import Argv
from raftkv.errors import CommandError
from raftkv.fast import IndexedSet, ZSet
from raftkv.migration import stream_translation
from raftkv.migration.left_out import key_name
from raftkv.store.expiring_hash import DEADLINE_MAX_MS, ExpiringHash
from raftkv.store.keyspace import Database
from raftkv.store.rdb import payloads
from raftkv.store.rdb.primitives import MODULE
from raftkv.store.rdb.reader import ImportedFileError, RdbReader, Skipped, Source
from raftkv.store.rdb.rebuild import Piece, commands, key_pieces, split_piece
from raftkv.store.timeseries.partial_bucket import PartialBucket
from raftkv.store.value_types.timeseries import TIME_SERIES
from raftkv.store.value_types.zsets import ZSET

_Translation: TypeAlias = Iterator[Argv | Skipped]

_COMPARISONS: Final = frozenset({b"IFEQ", b"IFNE", b"IFDEQ", b"IFDNE"})


def translate_command(argv: Argv, database: Database) -> _Translation:
    """Yield raftkv commands that have the same effect as the Redis command ``argv``. For each effect that raftkv does
    not support, yield a ``Skipped`` record.

    A translation may read ``database``, so the caller must run each yielded command on it before taking the next. The
    ``Skipped`` records do not depend on the database's contents. Raises CommandError.
    """
    translate = _TRANSLATIONS.get(argv[0].upper())
    if translate is None:
        yield argv
        return
    try:
        yield from translate(argv, database)
    except (IndexError, ValueError) as error:
        raise CommandError(f"'{printable_arg(argv[0])}' has arguments that no known server writes") from error


# ------------------------------------------------------------------ strings
def _set(argv: Argv, _: Database) -> _Translation:
    at = 3
    while at < len(argv):
        if argv[at].upper() in _COMPARISONS:
            argv = argv[:at] + argv[at + 2 :]
        else:
            at += 1
    yield argv


def _delete(argv: Argv, _: Database) -> _Translation:
    yield [b"DEL", argv[1]]


def _msetex(argv: Argv, _: Database) -> _Translation:
    end = 2 + 2 * int(argv[1])
    options = [word for word in argv[end:] if word.upper() not in {b"NX", b"XX"}]
    for at in range(2, end, 2):
        yield [b"SET", argv[at], argv[at + 1], *options]


def _bitop(argv: Argv, database: Database) -> _Translation:
    operation = argv[1].upper()
    if operation not in {b"DIFF", b"DIFF1", b"ANDOR", b"ONE"}:
        yield argv
        return
    values: list[bytes] = [database.typed(key, bytes) or b"" for key in argv[3:]]
    first, *others = (int.from_bytes(value, "little") for value in values)
    rest = twice = 0
    for bits in others:
        twice |= rest & bits
        rest |= bits
    results = {b"DIFF": first & ~rest, b"DIFF1": rest & ~first, b"ANDOR": first & rest, b"ONE": (first ^ rest) & ~twice}
    result = results[operation].to_bytes(max(map(len, values)), "little")
    yield [b"SET", argv[2], result] if result else [b"DEL", argv[2]]


# ------------------------------------------------------------------ hashes
def _hsetex(argv: Argv, database: Database) -> _Translation:
    """Drop the conditions, of which Valkey has more, and use HSET if no TTL is involved."""
    start = [word.upper() for word in argv].index(b"FIELDS", 2)
    end = start + 2 + 2 * int(argv[start + 1])
    words = [word.upper() for word in argv[2:start] + argv[end:]]
    if option := next((word for word in words if word in TIME_OPTIONS), None):
        yield [b"HSETEX", argv[1], option, _capped(words[words.index(option) + 1]), *argv[start:end]]
    elif b"KEEPTTL" in words and type(database.stored(argv[1])) is ExpiringHash:
        yield [b"HSETEX", argv[1], b"KEEPTTL", *argv[start:end]]
    else:
        yield [b"HSET", argv[1], *argv[start + 2 : end]]


def _hgetdel(argv: Argv, _: Database) -> _Translation:
    yield [b"HDEL", argv[1], *argv[4:]]


def _hpexpireat(argv: Argv, _: Database) -> _Translation:
    yield [*argv[:2], _capped(argv[2]), *argv[3:]]


def _capped(at_ms: bytes) -> bytes:
    """Limit a field deadline to the latest that Redis accepts. Valkey has no such limit."""
    return b"%d" % min(int(at_ms), DEADLINE_MAX_MS)


# ------------------------------------------------------------------ sorted sets
def _members(database: Database, key: bytes) -> Collection[bytes]:
    value = database.get(key)
    return value.scores if isinstance(value, ZSet) else database.typed(key, IndexedSet) or ()


def _zstore(argv: Argv, database: Database) -> _Translation:
    """Emulate AGGREGATE COUNT, where a member's score is the sum of the weights of the sets that contain it."""
    keys = argv[3 : 3 + int(argv[2])]
    options = [word.upper() for word in argv[3 + len(keys) :]]
    after = {word: at + 1 for at, word in enumerate(options)}
    if b"AGGREGATE" not in after or options[after[b"AGGREGATE"]] != b"COUNT":
        yield argv
        return
    weights = map(float, options[after[b"WEIGHTS"] :][: len(keys)] if b"WEIGHTS" in after else [b"1"] * len(keys))
    sets = [_members(database, key) for key in keys]
    scores: dict[bytes, float] = {}
    # Sum the smallest set first, as Redis does, so that the scores round the same way.
    for members, weight in sorted(zip(sets, weights, strict=True), key=lambda item: len(item[0])):
        for member in members:
            score = scores.get(member, 0) + weight
            scores[member] = 0 if math.isnan(score) else score
    if argv[0].upper() == b"ZINTERSTORE":
        scores = {member: score for member, score in scores.items() if all(member in members for members in sets)}
    for piece in split_piece(Piece(0, argv[1], ZSET, list(scores.items()))):
        yield from commands(piece)


# ------------------------------------------------------------------ documents
def _json_set(argv: Argv, _: Database) -> _Translation:
    """Drop the FPHA option, with which RedisJSON 8 rounds the numbers in arrays to a floating-point type."""
    options = [word.upper() for word in argv[4:]]
    if b"FPHA" in options:
        at = 4 + options.index(b"FPHA")
        yield Skipped("rounding of JSON arrays (FPHA)", key_name(argv[1]))
        argv = argv[:at] + argv[at + 2 :]
    yield argv


# ------------------------------------------------------------------ time series
def _create_rule(argv: Argv, database: Database) -> _Translation:
    """Leave the samples that are older than the rule out of its first bucket, as Redis does."""
    yield argv
    key = argv[1]
    if database.type_at(key) is not TIME_SERIES:
        return
    series, expire_at_ms = TIME_SERIES.clone(database.get(key)), database.expiries.get(key)
    if (newest := series.samples.newest()) is None or not series.rules:
        return
    rule, bucket = series.rules[-1], PartialBucket(newest[0], 0, ())
    if rule.destination == argv[2] and bucket.suits(rule.aggregator):
        series.rules = (*series.rules[:-1], structs.replace(rule, partial=bucket))
        for piece in key_pieces(0, key, series, None):
            yield from commands(piece)
        if expire_at_ms is not None:
            yield [b"PEXPIREAT", key, b"%d" % expire_at_ms]


# ------------------------------------------------------------------ payloads
def _restore(argv: Argv, _: Database) -> _Translation:
    key, ttl, payload = argv[1:4]
    if payloads.has_valid_footer(payload) and payload[0] != MODULE:
        yield [b"RESTORE", *argv[1:]]
        return
    source = Source(io.BytesIO(payload), f"the payload of '{printable_arg(key)}'")
    try:
        events = list(RdbReader(source, skip_unsupported=True, version=payloads.version_of(payload)).read_payload(key))
    except ImportedFileError as error:
        raise CommandError(error.message) from error
    yield [b"DEL", key]  # even if the new value is skipped
    for event in events:
        # A payload does not say which database it is in.
        yield from [replace(event, database=None)] if isinstance(event, Skipped) else commands(event)
    if int(ttl):
        yield [b"PEXPIREAT" if b"ABSTTL" in map(bytes.upper, argv[4:]) else b"PEXPIRE", key, ttl]


def _function(argv: Argv, _: Database) -> _Translation:
    """Change the RDB version number in a FUNCTION RESTORE payload to raftkv's own. That is safe because the format of
    function libraries is the same in the newer RDB versions.
    """
    if argv[1].upper() == b"RESTORE":
        argv = [*argv[:2], payloads.with_own_version(argv[2]), *argv[3:]]
    yield argv


_TRANSLATIONS: Final[dict[bytes, Callable[[Argv, Database], _Translation]]] = {
    b"SET": _set,
    b"DELEX": _delete,
    b"MSETEX": _msetex,
    b"BITOP": _bitop,
    b"HSETEX": _hsetex,
    b"HGETDEL": _hgetdel,
    b"HPEXPIREAT": _hpexpireat,
    b"ZUNIONSTORE": _zstore,
    b"ZINTERSTORE": _zstore,
    b"JSON.SET": _json_set,
    b"TS.CREATERULE": _create_rule,
    b"RESTORE": _restore,
    b"RESTORE-ASKING": _restore,
    b"FUNCTION": _function,
    b"XADD": stream_translation.xadd_or_xtrim,
    b"XTRIM": stream_translation.xadd_or_xtrim,
    b"XDELEX": stream_translation.xdelex,
    b"XACKDEL": stream_translation.xackdel,
    b"XNACK": stream_translation.xnack,
}
