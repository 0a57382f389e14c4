"""Argument parsing for stream commands: IDs, ID ranges and trimming options.

Error messages and limits follow Redis: https://redis.io/docs/latest/develop/data-types/streams/
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from raftkv.commands.args import INT64_MAX, INT64_MIN, parse_int, printable_arg, syntax_error
from raftkv.commands.held_values import scan_budget
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, RefusedError
from raftkv.rules import versioned
from raftkv.store.consumers import EXTENDED_VERSION, NEVER, Consumer, Group
from raftkv.store.stream import ID_MAX, ID_MIN, Id, Stream, id_after, id_before, id_of
from raftkv.versions import LATEST

_U64_MAX: Final = 2**64 - 1
_ID_TEXT_BYTES_MAX: Final = 127
_C_NUMBER: Final = re.compile(rb"[+-]?[0-9]{1,126}\Z")
_SAFE_DIGITS: Final = 20
"""A number with fewer digits fits into 64 bits."""
_DEFAULT_TRIM_LIMIT: Final = 10_000
"""The default LIMIT of approximate (``~``) trimming, in entries."""
KEEPREF, DELREF, ACKED = POLICIES = b"KEEPREF", b"DELREF", b"ACKED"
"""What deleting an entry means for consumer groups: it stays pending, it stops being pending, or it is deleted only if
every group has acknowledged it.
"""
_IDEMPOTENT: Final = (b"IDMP", b"IDMPAUTO")


def _invalid_id() -> CommandError:
    return CommandError("Invalid stream ID specified as stream command argument")


def _number(raw: bytes) -> int:
    """Parse an unsigned 64-bit ID part like Redis, which falls back to C's strtoull.

    That fallback accepts ``+7``, ``007`` and ``-07``, the last as 2**64 - 7.
    """
    if _C_NUMBER.match(raw) is None or (raw[:1] == b"-" and raw[1:2] in b"123456789" and int(raw) >= -(2**63)):
        raise _invalid_id()
    value = int(raw)
    if abs(value) > _U64_MAX:
        raise _invalid_id()
    return value % (_U64_MAX + 1)


def parse_id(raw: bytes, sequence: int = 0, *, strict: bool = True) -> Id:
    """Parse ``ms-seq``, or ``ms`` with the default ``sequence``. Raises CommandError.

    Unless ``strict`` is set, ``-`` and ``+`` mean the smallest and largest ID.
    """
    ms, dash, rest = raw.partition(b"-")
    if ms.isdigit() and len(ms) < _SAFE_DIGITS and ((rest.isdigit() and len(rest) < _SAFE_DIGITS) or not dash):
        return id_of(int(ms), int(rest) if dash else sequence)
    text = raw.partition(b"\0")[0]
    if not strict and text in {b"-", b"+"}:
        return ID_MIN if text == b"-" else ID_MAX
    if len(raw) > _ID_TEXT_BYTES_MAX:
        raise _invalid_id()
    ms, dash, rest = text.partition(b"-")
    return id_of(_number(ms), _number(rest) if dash else sequence)


def parse_new_id(raw: bytes) -> tuple[Id, bool]:
    """Parse the ID argument of XADD. Return the ID and whether its sequence number is explicit, unlike in ``5-*``."""
    text = raw.partition(b"\0")[0]
    if text.endswith(b"-*") and len(raw) <= _ID_TEXT_BYTES_MAX:
        return id_of(_number(text[:-2]), 0), False
    return parse_id(raw), True


def parse_start(raw: bytes) -> Id:
    """Parse the start of a range into an inclusive ID. A leading ``(`` makes the bound exclusive."""
    if raw[:1] != b"(" or len(raw) == 1:
        return parse_id(raw, strict=False)
    found = id_after(parse_id(raw[1:]))
    if found is None:
        raise CommandError("invalid start ID for the interval")
    return found


def parse_end(raw: bytes) -> Id:
    """Parse the end of a range into an inclusive ID. A leading ``(`` makes the bound exclusive."""
    if raw[:1] != b"(" or len(raw) == 1:
        return parse_id(raw, _U64_MAX, strict=False)
    found = id_before(parse_id(raw[1:], _U64_MAX))
    if found is None:
        raise CommandError("invalid end ID for the interval")
    return found


# ------------------------------------------------------------------ trimming
@dataclass(slots=True)
class TrimOptions:
    """The trimming options of XADD and XTRIM (MAXLEN, MINID, LIMIT, a policy), plus NOMKSTREAM of XADD."""

    strategy: bytes = b""
    """The trimming strategy: MAXLEN, MINID, or empty for none."""
    max_length: int = 0
    min_id: Id = ID_MIN
    approximate: bool = False
    limit: int | None = None
    policy: bytes = b""
    """One of POLICIES, or empty for the default, which is KEEPREF."""
    create: bool = True
    """Whether XADD may create the stream. NOMKSTREAM clears this."""
    end: int = 0
    """The index of the first argument after the options."""

    def __call__(self, ctx: Context, stream: Stream) -> int:
        """Trim the stream and return the number of entries removed."""
        limit = self.limit if self.approximate else None
        if self.strategy and self.policy in {DELREF, ACKED}:
            removed, examined = self._trim_with_groups(stream, self.max_length)
            ctx.examined += examined * (1 + len(stream.groups))
            return removed
        if self.strategy == b"MAXLEN":
            return stream.trim_to_length(self.max_length, limit)
        return stream.trim_below(self.min_id, limit) if self.strategy else 0

    def admit(self, ctx: Context, stream: Stream, added: int = 0) -> None:
        """Raise LimitError if a trim after ``added`` more entries would read too much. KEEPREF drops pages unread."""
        if (budget := scan_budget(ctx)) is not None and self.strategy and self.policy in {DELREF, ACKED}:
            self._trim_with_groups(stream, self.max_length - added, budget.examine)

    def _trim_with_groups(
        self, stream: Stream, max_length: int, dry_run: Callable[[int], None] | None = None
    ) -> tuple[int, int]:
        below, limit = self.min_id if self.strategy == b"MINID" else None, self.approximate and self.limit
        return stream.trim_with_groups(max_length, below, limit or 0, acked=self.policy == ACKED, dry_run=dry_run)


def trim_option_words(argv: Argv) -> Argv:
    """Return the first argument of XADD or XTRIM after the options of Redis 7.0, which may be a newer option."""
    at = 2
    while at < len(argv) and (word := argv[at].upper()) in {b"MAXLEN", b"MINID", b"LIMIT", b"NOMKSTREAM"}:
        at += 1 if word == b"NOMKSTREAM" else 2 + (argv[at + 1 : at + 2] in ([b"~"], [b"="]))
    return argv[at : at + 1]


def parse_trim(argv: Argv, *, adds: bool, version: int = LATEST) -> TrimOptions:
    """Parse the options that follow the key. For XADD (``adds``), stop at the ID. Raises CommandError."""
    found, at, last = TrimOptions(), 2, len(argv) - 1
    while at <= last:
        word = argv[at].upper()
        if word in {b"MAXLEN", b"MINID"} and at < last:
            at = _parse_strategy(argv, at, word, found)
        elif word == b"LIMIT" and at < last:
            at += 1
            found.limit = parse_int(argv[at])
            if found.limit < 0:
                raise CommandError("The LIMIT argument must be >= 0.")
        elif not _parse_flag(version, word, found, adds=adds):
            if adds:
                break
            raise syntax_error()
        at += 1
    found.end = at
    return found


@versioned
def _parse_flag(_version: int, word: bytes, found: TrimOptions, *, adds: bool) -> bool:
    """Parse an option without arguments into ``found``. Return False if ``word`` is not one."""
    if adds and word == b"NOMKSTREAM":
        found.create = False
    elif word in POLICIES and not found.policy:
        found.policy = word
    elif adds and word in _IDEMPOTENT:
        raise RefusedError(
            f"XADD {word.decode()} is not supported, and nothing was added; to retry safely, give the entry an "
            "explicit ID or use a client session"
        )
    else:
        return False
    return True


def _parse_strategy(argv: Argv, at: int, word: bytes, found: TrimOptions) -> int:
    """Parse a MAXLEN or MINID option into ``found`` and return the index of its threshold argument."""
    if found.strategy:
        raise CommandError("syntax error, MAXLEN and MINID options at the same time are not compatible")
    found.approximate = False
    if argv[at + 1] in {b"~", b"="} and at + 2 < len(argv):
        found.approximate = argv[at + 1] == b"~"
        at += 1
    if word == b"MAXLEN":
        found.max_length = parse_int(argv[at + 1])
        if found.max_length < 0:
            raise CommandError("The MAXLEN argument must be >= 0.")
    else:
        found.min_id = parse_id(argv[at + 1])
    found.strategy = word
    return at + 1


def check_trim(trim: TrimOptions, *, adds: bool) -> None:
    """Validate the parsed trimming options of XADD (``adds``) or XTRIM, and set LIMIT to its default if it was not
    given.

    These are the checks that Redis makes only after it has parsed all options. Raises CommandError.
    """
    if trim.limit and not trim.strategy:
        raise CommandError("syntax error, LIMIT cannot be used without specifying a trimming strategy")
    if not adds and not trim.strategy:
        raise CommandError("syntax error, XTRIM must be called with a trimming strategy")
    if trim.limit is not None and not trim.approximate:
        raise CommandError("syntax error, LIMIT cannot be used without the special ~ option")
    if trim.limit is None:
        trim.limit = _DEFAULT_TRIM_LIMIT


# ------------------------------------------------------------------ groups
@versioned
def counter_reply(_ctx: Context, count: int) -> int:
    """Clamp a stream counter, such as the number of entries ever added, to a signed 64-bit integer for a reply.

    A counter can grow beyond that range, and clients could not parse it.
    """
    return max(INT64_MIN, min(count, INT64_MAX))


def use_extended_groups(ctx: Context) -> None:
    """Record that a consumer group holds state that releases before cluster version 8 cannot load."""
    ctx.keyspace.snapshot_version = max(ctx.keyspace.snapshot_version, EXTENDED_VERSION)


@versioned
def seen_consumer(ctx: Context, group: Group, name: bytes) -> Consumer:
    """Return the named consumer, creating it if needed, and set its last-seen time."""
    known = group.consumers.get(name)
    if known is not None and known.active_ms is not None and ctx.keyspace.snapshot_version >= EXTENDED_VERSION:
        return group.consumer(name, ctx.now_ms)
    active_ms = NEVER if known is None else known.last_active_ms
    consumer = group.consumer(name, ctx.now_ms)
    consumer.active_ms = active_ms
    use_extended_groups(ctx)
    return consumer


@versioned
def active_consumer(ctx: Context, group: Group, name: bytes) -> Consumer:
    """Like :func:`seen_consumer`, for a consumer that is about to be given entries."""
    consumer = seen_consumer(ctx, group, name)
    consumer.active_ms = consumer.seen_ms
    return consumer


def printable_name(word: bytes) -> str:
    """Format a name for an error message as C would, up to the first NUL."""
    return word.partition(b"\0")[0].decode("utf-8", "replace")


def subcommand_error(argv: Argv) -> CommandError:
    """Return the error for invalid arguments to a subcommand such as ``XINFO STREAM``."""
    name = argv[0].decode(errors="replace").upper()
    return CommandError(
        f"unknown subcommand or wrong number of arguments for '{printable_arg(argv[1])}'. Try {name} HELP."
    )


def group_at(ctx: Context, key: bytes, name: bytes, where: str = "") -> tuple[Stream, Group]:
    """Return the stream at ``key`` and its consumer group ``name``. Raises CommandError if either is missing."""
    stream: Stream | None = ctx.db.typed(key, Stream)
    group = None if stream is None else stream.groups.get(name)
    if stream is None or group is None:
        raise CommandError(
            f"No such key '{printable_name(key)}' or consumer group '{printable_name(name)}'{where}", code="NOGROUP"
        )
    return stream, group
