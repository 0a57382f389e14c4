"""The replicated memory state: the settings changed by CONFIG SET, and whether memory is full.

Key sizes and access statistics differ between replicas, so apply must not depend on them. The leader decides in advance
(:mod:`raftkv.server.memory`) and writes control commands to the log (:mod:`raftkv.machine.components`):

==================================  ====================================================================================
``SET name value ...``              set cluster-wide settings; an empty value restores each node's local setting
``EVICT revision ANY|EXPIRING key   remove these keys, or only those that still have a TTL. Ignored if the settings
...``                               have changed since the keys were chosen
``RECLAIM bytes``                   make extensions free memory, such as old versions of keys
``FULL 1|0``                        start or stop refusing commands that may use memory
``CEILING revision [bytes NONE|ANY  set or remove the ceiling of :mod:`raftkv.machine.growth`, and which keys may be
|EXPIRING]``                        evicted above it. Ignored under the same condition as ``EVICT``
``JOBS limits``                     set or remove the limits of background jobs (:mod:`raftkv.store.jobs`), in msgpack
==================================  ====================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import filterfalse
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.machine.forced_eviction import choose_victims
from raftkv.machine.runner import Runner
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.extensions import extensions_of, reclaim
from raftkv.store.index_builds import all_indexes
from raftkv.store.jobs import JobLimits
from raftkv.store.keyspace import Keyspace

MEMORY: Final = b"memory"
NONE: Final = b"NONE"
ANY: Final = b"ANY"
EXPIRING: Final = b"EXPIRING"
KEYSPACE_POLICY: Final = b"keyspace_policy"
"""The setting that holds the eviction policy of all shards. It does not replace a node's own policy ``tier``."""
_POLICY: Final = b"maxmemory_policy"
_decode_job_limits: Final = msgspec.msgpack.Decoder(JobLimits | None).decode


def settings_group(values: Mapping[str, str]) -> Group:
    """Build the log record that changes memory settings. The result of applying the record is the index of the log
    entry that holds the record.
    """
    return control_group(MEMORY, b"SET", *(word.encode() for pair in values.items() for word in pair))


def evict_group(database: int, keys: Sequence[bytes], revision: int, *, expiring: bool) -> Group:
    """Build the log record that evicts keys. Applying it returns the number of keys removed.

    With ``expiring``, only the keys that still have a TTL are evicted. ``revision`` identifies the memory settings
    under which the keys were chosen. The record is ignored if those settings have changed.
    """
    return control_group(MEMORY, b"EVICT", b"%d" % revision, EXPIRING if expiring else ANY, *keys, database=database)


def reclaim_group(wanted: int) -> Group:
    """Build the log record that makes extensions free about ``wanted`` bytes."""
    return control_group(MEMORY, b"RECLAIM", b"%d" % wanted)


def full_group(*, full: bool) -> Group:
    """Build the log record that starts or stops refusing commands that may use memory."""
    return control_group(MEMORY, b"FULL", b"%d" % full)


def ceiling_group(revision: int, ceiling: int | None, evictable: bytes = NONE) -> Group:
    """Build the log record that sets the limit on the total bytes that commands may add (:mod:`raftkv.machine.growth`).
    A ``ceiling`` of None removes the limit.

    ``evictable`` says which keys may be evicted above the limit: NONE, ANY, or EXPIRING (keys with a TTL). ``revision``
    identifies the memory settings that the caller saw. The record is ignored if those have changed.
    """
    words = () if ceiling is None else (b"%d" % ceiling, evictable)
    return control_group(MEMORY, b"CEILING", b"%d" % revision, *words)


def jobs_group(limits: JobLimits | None) -> Group:
    """Build the log record that sets the limits of background jobs. None removes them."""
    return control_group(MEMORY, b"JOBS", encode_msgpack(limits and limits.fields))


def _unknown_order(args: Argv) -> CommandError:
    return CommandError(f"no order about memory begins with {[word[:32] for word in args[:3]]}")


class _Packed(msgspec.Struct, array_like=True):
    settings: dict[bytes, bytes]
    full: bool
    growth: tuple[int, int, bytes] | None = None
    """The limit on the bytes that commands may add, the bytes added so far, and which keys may be evicted.

    Omitted if there is no limit, as older nodes expect.
    """
    job_limits: JobLimits | None = None
    """Omitted if there are none, as is always the case below cluster version 10."""


def _unpack(packed: bytes) -> _Packed:
    try:
        return msgspec.msgpack.decode(packed, type=_Packed) if packed else _Packed({}, full=False)
    except msgspec.DecodeError as error:
        msg = f"the memory state of the snapshot is damaged: {error}"
        raise InvariantError(msg) from error


def settings_in(packed: bytes) -> dict[bytes, bytes]:
    """Return the settings in the memory state of a snapshot. Raises InvariantError if that state is damaged."""
    return _unpack(packed).settings


def job_limits_in(packed: bytes) -> JobLimits | None:
    """Like :func:`settings_in`, for the limits of background jobs."""
    return _unpack(packed).job_limits


class MemoryState:
    """The replicated memory state: settings, whether memory is full, and how many bytes commands may still add.

    Implements :class:`raftkv.machine.components.Component`.
    """

    def __init__(self, runner: Runner) -> None:
        self._runner = runner
        self.settings: dict[bytes, bytes] = {}
        self.revision = 0
        """A hash of the settings, or 0 if there are none."""
        self.evictable = NONE
        """Which keys may be evicted during apply, when commands add more bytes than the leader has allowed."""
        self.job_limits: JobLimits | None = None
        self.evicted_keys = 0
        """The number of keys that this process has evicted."""
        self.on_settings: Callable[[], None] = lambda: None

    @property
    def full(self) -> bool:
        """Whether commands that may use memory are refused."""
        return self._runner.full

    @property
    def headroom(self) -> int | None:
        """The bytes that commands may still add before they reach the limit that the leader set, or None without a
        limit.
        """
        growth = self._runner.growth
        return None if growth.ceiling is None else growth.ceiling - growth.grown

    @property
    def checksum(self) -> int:
        jobs = 0 if self.job_limits is None else xxh3_64_intdigest(encode_msgpack(self.job_limits.fields))
        return (self.revision ^ jobs) + self._runner.full + abs(self.headroom or 0)

    @versioned
    def apply(self, context: Context, args: Argv) -> Reply:
        match args:
            case [b"EVICT", revision, b"ANY" | b"EXPIRING" as which, *keys]:
                if not context.db.evictable:  # it may have become a branch since the keys were chosen
                    return 0
                if which == b"EXPIRING":
                    keys = list(filter(context.db.expiries.__contains__, keys))
                if context.db.pinned_slots:  # the keys may have been chosen before the move or the lock
                    keys = list(filterfalse(context.db.is_pinned, keys))
                return self._evict(context, keys) if revision == b"%d" % self.revision else 0
            case [b"RECLAIM", wanted]:
                reclaim(context.keyspace, parse_int(wanted, low=0))
                return context.index
            case [b"JOBS", limits]:
                self._set_job_limits(context.keyspace, limits)
                return context.index
            case [b"FULL", b"0" | b"1" as full]:
                context.out_of_memory = full == b"1"
                self._runner.set_full(full=context.out_of_memory)
                return context.index
            case [b"CEILING", revision, ceiling, b"NONE" | b"ANY" | b"EXPIRING" as which]:
                if revision == b"%d" % self.revision:
                    self._set_ceiling(parse_int(ceiling), which)
                return context.index
            case [b"CEILING", revision]:
                if revision == b"%d" % self.revision:
                    self._set_ceiling(None)
                return context.index
            case [b"SET", *pairs] if len(pairs) % 2 == 0:
                changes = dict(zip(pairs[::2], pairs[1::2], strict=True))
                self._change(context.keyspace, changes | {KEYSPACE_POLICY: b""} if _POLICY in changes else changes)
                return context.index
        raise _unknown_order(args)

    def follow_keyspace_policy(self, keyspace: Keyspace, policy: str | None) -> None:
        """Take the policy of all shards in place of this shard's, unless that is ``tier``. None removes both."""
        if self.settings.get(_POLICY) != b"tier":
            self._change(keyspace, {_POLICY: b"", KEYSPACE_POLICY: (policy or "").encode()})

    def _change(self, keyspace: Keyspace, changes: dict[bytes, bytes]) -> None:
        revision_before = self.revision
        self._set(self.settings | changes)
        if self.revision != revision_before:
            self._set_ceiling(None)  # the ceiling was derived from the old limit and policy
            self._drop_unused_job_limits(keyspace)

    def _set(self, settings: Mapping[bytes, bytes]) -> None:
        self.settings = {name: value for name, value in sorted(settings.items()) if value}
        self.revision = xxh3_64_intdigest(encode_msgpack(self.settings)) if self.settings else 0
        self.on_settings()

    def _set_job_limits(self, keyspace: Keyspace, packed: bytes) -> None:
        try:
            limits = _decode_job_limits(packed)
        except msgspec.DecodeError:
            raise CommandError("the limits of background jobs cannot be read") from None
        self._use_job_limits(keyspace, limits)

    def _use_job_limits(self, keyspace: Keyspace, limits: JobLimits | None) -> None:
        self.job_limits = keyspace.job_limits = limits
        for extension in extensions_of(keyspace):
            extension.limits_changed()

    def _drop_unused_job_limits(self, keyspace: Keyspace) -> None:
        """Remove the limits with the last setting, unless a job could run away before the leader renews them."""
        if not (self.settings or keyspace.extensions or all_indexes(keyspace)):
            self._use_job_limits(keyspace, None)

    def _set_ceiling(self, ceiling: int | None, evictable: bytes = NONE) -> None:
        self.evictable = evictable
        self._runner.growth.set_ceiling(ceiling, None if evictable == NONE else self._evict_forced)

    def _evict_forced(self, context: Context, wanted: int) -> int:
        victims, freed = choose_victims(context, wanted, expiring=self.evictable == EXPIRING)
        selected = context.db_index
        for number, keys in victims.items():
            context.db_index = number
            self._evict(context, keys)
        context.db_index = selected
        return freed

    def _evict(self, context: Context, keys: list[bytes]) -> int:
        """Delete keys and return how many existed. Observers see this as a command named EVICTED."""
        runner, database = self._runner, context.db
        observers = *runner.observers, *runner.removal_observers
        for observer in observers:
            observer.begin()
        existing = [key for key in keys if database.stored(key) is not None] if runner.removal_observers else ()
        cause, context.keyspace.cause = context.keyspace.cause, b"evicted"
        gone = database.delete_all(keys)
        context.keyspace.cause = cause
        runner.report_removed(context.db_index, existing)
        for observer in observers:
            observer.end(context, [b"EVICTED"])
        if runner.serve_blocked is not None:
            runner.serve_blocked(context)
        self.evicted_keys += gone
        return gone

    def packed(self) -> bytes:
        growth = self._runner.growth
        ceiling = None if growth.ceiling is None else (growth.ceiling, growth.grown, self.evictable)
        if self.job_limits is not None:
            return encode_msgpack((self.settings, self.full, ceiling, self.job_limits.fields))
        if ceiling is not None:
            return encode_msgpack((self.settings, self.full, ceiling))
        return encode_msgpack((self.settings, self.full)) if self.settings or self.full else b""

    def restore(self, packed: bytes, keyspace: Keyspace) -> None:
        state = _unpack(packed)
        self._use_job_limits(keyspace, state.job_limits)
        self._runner.set_full(full=state.full)
        ceiling, self._runner.growth.grown, evictable = state.growth or (None, 0, NONE)
        self._set_ceiling(ceiling, evictable)
        self._set(state.settings)
