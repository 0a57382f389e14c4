"""Extensions: replicated state beside the keys that data commands change, such as the history of keys.

An extension belongs to a :class:`~raftkv.store.keyspace.Keyspace`, so every command can reach it, and it goes wherever
the keys go: into snapshots, backups and digests. It exists only while it is in use. A feature that is not in use
therefore costs nothing, and leaves the snapshot format as it was.

To add one, subclass :class:`Extension`, decorate the class with :func:`register`, and import its package in
:mod:`raftkv.machine.machine`. Everything that an extension does must depend on the log alone.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import ClassVar, Final, Self, TypeVar

from xxhash import xxh3_64

from raftkv.errors import CommandError, RefusedError
from raftkv.rules import versioned
from raftkv.store.keyspace import Keyspace
from raftkv.store.placement import Placement


class Extension(ABC):
    """One feature's replicated state. Commands get it with :meth:`find` or :meth:`attach`. The other methods are called
    by the state machine.
    """

    name: ClassVar[bytes]
    """Identifies the extension in snapshots, so it must never change."""

    def __init__(self, keyspace: Keyspace) -> None:
        self.keyspace = keyspace

    @classmethod
    def find(cls, keyspace: Keyspace) -> Self | None:
        """Return the keyspace's instance, or None if the feature is not in use."""
        found: Self | None = keyspace.extensions.get(cls.name)
        return found

    @classmethod
    def attach(cls, keyspace: Keyspace) -> Self:
        """Return the keyspace's instance, after creating it if the feature was not in use."""
        found = cls.find(keyspace)
        if found is None:
            found = keyspace.extensions[cls.name] = cls(keyspace)
        return found

    def check_databases(self, *numbers: int) -> None:
        """Raise ValueError unless the keyspace has the databases that a stored record names."""
        if not all(0 <= number < len(self.keyspace.databases) for number in numbers):
            raise ValueError(f"a record of the extension {self.name.decode()} names a database that does not exist")

    def detach(self) -> None:
        """Remove this instance from the keyspace. Call this once it holds nothing."""
        del self.keyspace.extensions[self.name]

    # ------------------------------------------------------------ snapshots and digests
    @abstractmethod
    def records(self) -> Iterator[bytes]:
        """Serialize the state as one or more records, each small enough to load in a few milliseconds. Replicas in the
        same state must yield the same records.
        """

    @abstractmethod
    def load_record(self, record: bytes, /) -> None:
        """Load the next of the :meth:`records`. The keys are loaded first. Raise ValueError if it is damaged."""

    def loaded(self) -> None:  # noqa: B027 -- optional
        """Finish loading, after the last record. Raise ValueError if the records do not fit together."""

    def copies(self) -> list[tuple[int, int]]:
        """Return (copy, source) for each database that began by sharing the data of another, sources first. Snapshots
        and digests then handle what the two have in common only once.
        """
        return []

    def written_keys(self, _database: int, /) -> Callable[[int], Collection[bytes]] | None:
        """If a copy is charged for its writes, return a function that gives the keys that it has written in a slot."""
        return None

    def digest(self) -> int:
        """Return a 64-bit digest of the state that relies on no cache. It is computed in a forked child."""
        digest = xxh3_64()
        for record in self.records():
            digest.update(record)
        return digest.intdigest()

    @property
    def checksum(self) -> int:
        """A 64-bit checksum of the state, read while the node serves. A large state must maintain it incrementally."""
        return self.digest()

    def release(self) -> None:  # noqa: B027 -- optional
        """Free large state, because the keyspace has been discarded. This may be called more than once."""

    # ------------------------------------------------------------ shards
    def definitions(self) -> bytes | None:
        """Serialize the part of the state that all shards share (:mod:`raftkv.machine.catalog`), if there is one."""
        return None

    def set_definitions(self, _definitions: bytes | None, /) -> None:  # noqa: B027 -- optional
        """Take over the :meth:`definitions` of shard 0. Raise ValueError, with nothing changed, if they are damaged."""

    def enlist(self, _shard: int, /) -> None:  # noqa: B027 -- optional
        """Adapt the state, because the group has become the shard with this number."""

    def slot_bytes(self, _slot: int, /) -> int:
        """Return about how much :meth:`pack_slots` yields for a slot. This must be cheap."""
        return 0

    def pack_slots(self, _slots: range, _shift_ms: int, /) -> Iterator[bytes]:
        """Serialize the state that moves with frozen slots, whose keys get ``shift_ms`` added to their deadlines.
        Entries may be applied while the result is read.
        """
        return iter(())

    @classmethod
    def check_slots(cls, _record: bytes, _slots: range, _placement: Placement, /) -> None:
        """Raise ValueError unless :meth:`install_slots` can take a record of :meth:`pack_slots`."""
        raise ValueError(f"the extension {cls.name.decode()} has no state that moves")

    def install_slots(self, _records: Sequence[bytes], /) -> None:  # noqa: B027 -- optional
        """Add the state of slots whose keys have just arrived. There are no records if the source had none."""

    def drop_slots(self, _slots: range, /) -> None:  # noqa: B027 -- optional
        """Drop the state of slots that have left."""

    # ------------------------------------------------------------ log entries
    def end_entry(self, _index: int, /) -> None:  # noqa: B027 -- optional
        """Complete what the commands of a log entry began. This is called for every entry."""

    def housekeep(self, _index: int, /) -> None:  # noqa: B027 -- optional
        """Do a bounded amount of background work, after :meth:`end_entry`. Like key expiry, this is skipped for a while
        if it has failed on every replica.
        """

    def limits_changed(self) -> None:  # noqa: B027 -- optional
        """Follow a change of :attr:`Keyspace.job_limits`."""

    def flush_all(self) -> None:  # noqa: B027 -- optional
        """Drop whatever goes with the keys, because FLUSHALL is about to remove them. FLUSHALL has no veto."""

    def drop_database(self, _database: int, /) -> None:  # noqa: B027 -- optional
        """Drop whatever belongs to a database, because it is a branch that is being dropped. Its number will be reused."""

    @property
    def next_due_ms(self) -> int | None:
        """When :meth:`housekeep` next has work, or None for never. An idle leader proposes an entry at that time."""
        return None

    # ------------------------------------------------------------ monitoring
    @property
    @abstractmethod
    def memory_bytes(self) -> int:
        """The approximate memory in use, which counts towards ``maxmemory``. It is read often, so it must be cheap."""

    @property
    def reclaimable_bytes(self) -> int:
        """The part of :attr:`memory_bytes` that may be given up in place of evicting keys."""
        return 0

    def reclaim(self, _wanted: int, /) -> None:  # noqa: B027 -- optional
        """Free about this many of the :attr:`reclaimable_bytes`."""

    def info(self) -> dict[str, int]:
        """Return counts of what the extension holds, for ``INFO extensions`` and the metrics, by field name."""
        return {}

    # ------------------------------------------------------------ vetoes
    def sharding_veto(self) -> str | None:
        """Return why the cluster cannot become sharded, with the remedy, or None if it can."""
        return None

    def in_use_reason(self, _database: int, /) -> str | None:
        """Return how the extension uses a database, with the remedy, or None if it does not.

        A database that is in use cannot become eventual or a branch.
        """
        return None

    def flush_veto(self, _database: int, /) -> str | None:
        """Return why FLUSHDB must not empty a database, with the remedy, or None if it may."""
        return None

    def swap_veto(self, _database: int, /) -> str | None:
        """Return why SWAPDB must not move a database, with the remedy, or None if it may."""
        return None

    def library_veto(self, _library: bytes, /) -> str | None:
        """Return why a function library must not be changed or deleted, with the remedy, or None if it may."""
        return None


EXTENSION_TYPES: Final[dict[bytes, type[Extension]]] = {}
_Declared = TypeVar("_Declared", bound=type[Extension])


def register(extension_type: _Declared) -> _Declared:
    """Make an extension known to the snapshot loader. Raises ValueError if its name is taken."""
    if EXTENSION_TYPES.setdefault(extension_type.name, extension_type) is not extension_type:
        raise ValueError(f"extension {extension_type.name!r} is declared twice")
    return extension_type


def extensions_of(keyspace: Keyspace) -> list[Extension]:
    """Return the extensions in use, in the order of their names."""
    return [keyspace.extensions[name] for name in sorted(keyspace.extensions)]


def copied_databases(keyspace: Keyspace) -> dict[int, int]:
    """Return the source of each database that is a copy (:meth:`Extension.copies`), sources first."""
    return {copy: source for extension in extensions_of(keyspace) for copy, source in extension.copies()}


def written_keys(keyspace: Keyspace, copy: int) -> Callable[[int], Collection[bytes]]:
    """Return the :meth:`Extension.written_keys` of a copy."""
    return next(filter(None, (item.written_keys(copy) for item in extensions_of(keyspace))), lambda _slot: ())


def shared_definitions(keyspace: Keyspace) -> dict[bytes, bytes]:
    """Return the :meth:`Extension.definitions` of the extensions that have some, by name."""
    return {item.name: found for item in extensions_of(keyspace) if (found := item.definitions()) is not None}


def set_shared_definitions(keyspace: Keyspace, definitions: Mapping[bytes, bytes]) -> None:
    """Take over the :func:`shared_definitions` of shard 0. Raises CommandError if they cannot be read."""
    for name in sorted({*definitions, *keyspace.extensions}):
        try:
            EXTENSION_TYPES[name].attach(keyspace).set_definitions(definitions.get(name))
        except (KeyError, ValueError):
            raise CommandError("this change of the catalog cannot be read") from None


def extension_bytes(keyspace: Keyspace) -> int:
    """Return the memory that all extensions use."""
    return sum(extension.memory_bytes for extension in keyspace.extensions.values())


def extension_slot_bytes(keyspace: Keyspace, slot: int) -> int:
    """Return about how much state of extensions would move with a slot."""
    return sum([extension.slot_bytes(slot) for extension in keyspace.extensions.values()])


def reclaimable_bytes(keyspace: Keyspace) -> int:
    """Return the memory that :func:`reclaim` can free."""
    return sum(extension.reclaimable_bytes for extension in keyspace.extensions.values())


def reclaim(keyspace: Keyspace, wanted: int) -> None:
    """Make the extensions free about ``wanted`` bytes."""
    for extension in extensions_of(keyspace):
        share = min(wanted, extension.reclaimable_bytes)
        extension.reclaim(share)
        wanted -= share


def sharding_veto(keyspace: Keyspace) -> str | None:
    """Return the first :meth:`Extension.sharding_veto`, if there is one."""
    return next(filter(None, (_veto_of(keyspace, extension) for extension in extensions_of(keyspace))), None)


@versioned
def _veto_of(_keyspace: Keyspace, extension: Extension) -> str | None:
    return extension.sharding_veto()


def check_may_shard(veto: str | None) -> None:
    """Raise CommandError if there is a reason why the cluster cannot become sharded."""
    if veto is not None:
        raise CommandError(f"this cluster cannot become sharded: {veto}")


def check_may_become_eventual(keyspace: Keyspace, database: int) -> None:
    """Raise CommandError if an extension needs ``database`` to stay linearizable."""
    for extension in extensions_of(keyspace):
        if (reason := extension.in_use_reason(database)) is not None:
            raise CommandError(f"database {database} cannot become eventual: {reason}")


def check_may_flush(keyspace: Keyspace, database: int) -> None:
    """Raise CommandError if an extension forbids FLUSHDB in ``database``."""
    for extension in extensions_of(keyspace):
        if (reason := extension.flush_veto(database)) is not None:
            raise RefusedError(f"database {database} cannot be flushed: {reason}")


def check_may_set_libraries(keyspace: Keyspace, libraries: Mapping[bytes, bytes]) -> None:
    """Raise CommandError if an extension needs a function library that ``libraries`` lack or have in another form."""
    for extension in extensions_of(keyspace):
        for name, code in keyspace.library.functions.items():
            if libraries.get(name) != code and (reason := extension.library_veto(name)) is not None:
                raise RefusedError(f"library '{name.decode()}' cannot be changed or deleted: {reason}")


def check_may_swap(keyspace: Keyspace, database: int) -> None:
    """Raise CommandError if an extension needs the keys of ``database`` to keep that number."""
    for extension in extensions_of(keyspace):
        if (reason := extension.swap_veto(database)) is not None:
            raise RefusedError(f"database {database} cannot be swapped: {reason}")
