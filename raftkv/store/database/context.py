"""The state that the databases of one keyspace have in common."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from typing import Any
from zlib import crc32

from raftkv.protocol.slots import SlotOf
from raftkv.store.database.loads import ColdLoads
from raftkv.store.database.savepoint import Savepoint
from raftkv.store.placement import Placement
from raftkv.store.value_types.base import ValueType


class KeyspaceContext:
    """The clock and the flags that every database consults. :class:`raftkv.store.keyspace.Keyspace` extends it."""

    __slots__ = (
        "allocated",
        "cause",
        "changes_all",
        "clones",
        "copied_bytes",
        "frozen_slots",
        "is_locked",
        "last_savepoint",
        "loads",
        "local",
        "locked_slots",
        "now_ms",
        "observed_expiry_ms",
        "placement",
        "reads_only",
        "removes_fields",
        "removes_keys",
        "savepoint",
        "sharing_databases",
        "slot_states",
        "snapshot_version",
        "was_sharded",
        "watched_keys",
        "write_hash",
    )

    def __init__(self) -> None:
        self.now_ms = 0
        self.observed_expiry_ms = 0
        """The latest passed deadline that a lookup has observed since this field was last reset to 0."""
        self.cause = b""
        """Why keys are being changed, for the callbacks of a key filter: the name of the outermost running
        command as the client spelled it, ``expired`` or ``evicted``. It is the same on every replica.
        """
        self.removes_fields = False
        """Whether the change that listeners are being told of is the removal of expired hash fields."""
        self.removes_keys = False
        """Likewise for the removal of expired keys."""
        self.changes_all = False
        """Likewise for a change of a whole database, such as FLUSHDB."""
        self.allocated: list[Any] | None = None
        """A cache of the databases that have tables, or None after that may have changed."""
        self.watched_keys: Collection[tuple[int, bytes]] | None = None
        """The only keys, each after its database number, that the ``watched`` callbacks need. None stands for all."""
        self.loads = ColdLoads()
        self.local = False
        """Whether the current commands run on this node only, outside the log, and so may reveal node-local state."""
        self.sharing_databases = 0
        """The number of databases that share data (:mod:`.sharing`)."""
        self.copied_bytes: Counter[int] = Counter()
        """What they have copied since memory was last measured, by slot (:mod:`raftkv.store.shared_usage`)."""
        self.clones: dict[tuple[Any, bytes, int], Any] | None = None
        """If set, receives each clone of a shared container, by database, key and the ID of the original."""
        self.reads_only = False
        """Whether the running command is known to edit no value, so that containers need not be cloned or saved. It is
        set only while there are sharing databases or a savepoint, and in eventual databases.
        """
        self.savepoint: Savepoint | None = None
        """The innermost open savepoint."""
        self.last_savepoint: Savepoint | None = None
        """The last outermost savepoint, which ``fast/savepoint_type.c`` keeps here to reuse it."""
        self.snapshot_version = 1
        """The lowest snapshot version that can hold every value type that was ever used. It never goes down."""
        self.slot_states: bytearray | None = None
        """The state of each slot (:mod:`raftkv.store.slots`), or None if the cluster is not sharded."""
        self.was_sharded = False
        """Whether the cluster is unsharded again."""
        self.placement = Placement()
        self.frozen_slots = range(0)
        """The slots that are being copied to another shard. Only expiry may change their keys."""
        self.locked_slots: Collection[int] = ()
        """The slots in which prepared transactions hold locks."""
        self.is_locked: Callable[[SlotOf, bytes], bool] = lambda _slot_of, _key: False
        """Returns whether one of those locks covers a key, which must then neither expire nor be evicted."""
        self.write_hash = 0
        """A hash of the computed writes of the current log entry, in their order, or 0 if it has made none."""

    def placed_number(self, _database: object, /) -> int:
        """Return the number of a database that is placed as a whole, or else -1, to which only prefixes apply."""
        return -1

    def hash_write(self, words: Iterable[bytes]) -> None:
        """Add a write that the log does not spell out, such as a script's command, to :attr:`write_hash`.

        Replicas compare the result, so every code path must make the same calls; ``scripting/native/calls.c`` does the
        same in C. Members of different releases compare it too, so a change needs a new cluster version.
        """
        value = self.write_hash
        for word in words:
            value = crc32(word, value + 1)  # the increment marks where a word begins
        self.write_hash = value

    def on_rollback(self, *step: Any) -> None:
        """Call a function with some arguments if the open savepoint is rolled back. Whoever changes replicated state other
        than keys during a command must say how to undo that.
        """
        if self.savepoint is not None:
            self.savepoint.log.append(step)

    def after_commit(self, function: Callable[..., object], *args: Any) -> None:
        """Call a function once the changes so far can no longer be rolled back, which may be now."""
        if self.savepoint is None:
            function(*args)
        else:
            self.savepoint.effects.append((function, *args))

    def commit_savepoints(self) -> None:
        """End all savepoints early, because an internal error may have left them incomplete."""
        while self.savepoint is not None:
            self.savepoint.commit()

    def mark_used(self, value_type: ValueType[Any]) -> None:
        """Record that a value of ``value_type`` was created, by raising the keyspace's snapshot version to the one that
        the type needs.

        Older releases that lack the type then refuse to load snapshots of this keyspace.
        """
        self.snapshot_version = max(self.snapshot_version, value_type.snapshot_version)

    def may_hold(self, value_type: ValueType[Any]) -> bool:
        """Return whether this keyspace may ever have held a value of ``value_type``. False is certain, but True may be
        a false positive.

        The keyspace does not track each type. It records only the highest snapshot format version that any of its
        values has needed, and compares that with the version that ``value_type`` needs.
        """
        return self.snapshot_version >= value_type.snapshot_version

    def observe_expiry(self, at_ms: int) -> None:
        """Record that a lookup found an expired key or hash field with deadline ``at_ms``."""
        self.observed_expiry_ms = max(self.observed_expiry_ms, at_ms)
