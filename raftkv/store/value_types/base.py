"""The interface of a value type: everything that code outside the type's own commands needs to know about its values.

A value has three external forms:

* *packed*, for snapshots. It preserves all state that later replies depend on, such as insertion order. A large
  value is stored as *pieces* instead, which preserve the same.
* *RDB*, for RDB files and DUMP payloads. It is defined by Redis.
* *elements*, a list whose items are byte strings, or tuples of byte strings and numbers. RDB readers produce elements,
  imports turn them into commands, and the offline tools display them.

Log entries depend on the digest, the deterministic sizes, the encoding name, the RDB form and what RESTORE accepts.
Once a type is released, changing any of these requires a new cluster version.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sized
from io import BytesIO
from typing import Any, ClassVar, Final, Generic, NamedTuple, Protocol, TypeVar

from raftkv.errors import CommandError, LimitError, RaftKVError
from raftkv.fast import ContainerBuilder, pack_container, pack_parts, split_container, unpack_container
from raftkv.store.pages import Pageable, PagerIfFull
from raftkv.store.pieces import LARGE_BYTES, PIECE_BYTES, Joining, Part, hash_generated
from raftkv.store.rdb.primitives import ReadElements
from raftkv.util.undo import UndoLog, take_attributes
from raftkv.versions import V1

T = TypeVar("T", bound=Sized)

ELEMENTS_PER_UNIT: Final = 32
"""The number of container elements that cost as much to free as one small key."""
BYTES_OVERHEAD: Final = 33
"""The size of a bytes object excluding its content, as :meth:`ValueType.estimate_memory` assumes it."""
LISTPACK_BYTES_MAX: Final = 64
"""The longest element that Redis stores in a listpack by default."""
_FLOAT_BYTES: Final = 24
_INSERTED_MAX: Final = 512
_SAMPLES: Final = 8


class PayloadError(RaftKVError):
    """A DUMP payload has a valid checksum but does not encode a valid value."""


class Replay(NamedTuple):
    """A value decoded from a DUMP payload, expressed as the commands that create it.

    This is for types that only their command handlers can validate and build. RESTORE runs the commands in a scratch
    keyspace.
    """

    commands: Callable[[bytes, int], Iterable[list[bytes]]]
    """Returns the commands that create the value, given a key and the cluster version of the log entry."""
    base: Any = None
    """The value that the key must hold before the commands run, if any."""
    compact: Callable[[Any], None] | None = None
    """Reduces the memory of the finished value, without a change that commands can observe."""


class ValueIndexes(Protocol):
    """The indexes that a database derives from the contents of values, for :meth:`ValueType.index`."""

    def index_fields(self, key: bytes, value: Any) -> None: ...
    def index_labels(self, key: bytes, labels: tuple[tuple[bytes, bytes], ...]) -> None: ...
    def sweep_labels(self, count: int) -> None: ...


class ValueType(ABC, Generic[T]):
    """Declares one value type. Subclass it, and pass an instance to :func:`~.registry.register`.

    Values must support ``len``, which is their number of elements, or their size in bytes if the type is scalar.
    """

    name: ClassVar[str]
    """The name that TYPE reports. Two representations of the same Redis type may share it."""
    value_class: ClassVar[type[Any]]
    """The class of the values. Instances of its direct subclasses, which eventual databases use, count too."""
    other_classes: ClassVar[tuple[type[Any], ...]] = ()
    """Classes with the same interface, which a replica may use instead."""
    is_scalar: ClassVar[bool] = False
    """Whether a value is a single element rather than a container. Measuring a scalar must take constant time."""
    has_links: ClassVar[bool] = False
    """Whether :meth:`linked_keys` can return any."""
    command_group: ClassVar[str]
    """The group of the commands that work on this type."""
    eventual_refusal: ClassVar[str | None]
    """The plural name of the type and the reason why eventual databases refuse it, for :meth:`eventual_error`. None if
    :mod:`raftkv.eventual.contents` has a CRDT for the type.
    """
    eventual_refuses_group: ClassVar[bool] = True
    """Whether :attr:`eventual_refusal` applies to all of :attr:`command_group`. If not, the commands that would create
    such a value refuse it themselves.
    """
    eventual_restore_refusal: ClassVar[str] = ""
    """If set, replaces :attr:`eventual_refusal` in the error of RESTORE. Some types were released with a different
    message for RESTORE, which must not change because a script can store it.
    """

    def copy(self, value: Any, /) -> Any:
        """Return a copy that shares no mutable state with ``value``."""
        return value.copy()

    def clone(self, value: Any, /) -> Any:
        """Like :meth:`copy`, which serves COPY, but no command may be able to tell the result from ``value``."""
        return self.copy(value)

    def save(self, value: Any, log: UndoLog, /) -> bool:
        """Append to ``log`` the steps that return ``value``, in place, to its present state. It is about to be edited.

        The default is a copy. A type whose values can be large logs the inverse of each later change instead, and
        returns True. It does so until ``value.stop_logging()``. Nested savepoints call this again. So the step must
        hold those inverses itself, and both it and :func:`raftkv.util.undo.merge` must resume the previous logging.
        :class:`raftkv.util.undo.Journaled` does all this.
        """
        log.append((take_attributes, value, self.clone(value)))
        return False

    def linked_keys(self, _value: T, /) -> Iterable[bytes]:
        """Return the other keys that a command may read or change because it changes this value. A type that overrides
        this must set :attr:`has_links`.
        """
        return ()

    def index(self, _indexes: ValueIndexes, _key: bytes, _value: T, /) -> None:
        """Enter a value that has just been stored at a key into the database's indexes. It is called only for the types
        that override it.
        """

    def snapshot_version_of(self, _value: T, /) -> int:
        """Return the snapshot version that one value needs, which is higher if it uses a later extension of the type."""
        return self.snapshot_version

    def cluster_version_of(self, _value: T, /) -> int:
        """Return the cluster version that a shard needs to receive one value in its packed form."""
        return self.restore_version

    @abstractmethod
    def encoding(self, value: T, /) -> bytes:
        """Return the reply of OBJECT ENCODING: the encoding that Redis 7.0 would use with its default thresholds."""

    def eventual_error(self, database: int, *, restore: bool = False) -> CommandError:
        """Return the error for an attempt to use this value type in an eventually consistent database, for types that
        such databases do not support.

        ``restore`` selects the message for the RESTORE command.
        """
        reason = f"{self.eventual_refusal}. Use a linearizable database"
        if restore and self.eventual_restore_refusal:
            reason = self.eventual_restore_refusal
        return LimitError(f"database {database} is eventual and has no {reason}")

    # ------------------------------------------------------------ snapshots and digests
    number: ClassVar[int]
    """The type's one-byte tag in snapshots and digests. It must never change or be reused."""
    snapshot_version: ClassVar[int]
    """The first version of :mod:`raftkv.store.dump_format` that can hold this type. A new type takes the next version
    (cold values have 4), and its commands call :meth:`Keyspace.mark_used` when they create a value.
    """

    @abstractmethod
    def pack(self, value: T, /) -> bytes:
        """Serialize a value for a snapshot."""

    @abstractmethod
    def unpack(self, raw: bytes, /) -> T:
        """Deserialize the output of :meth:`pack`. Corrupt data may raise InvariantError, ValueError or struct.error."""

    def is_large(self, value: T, large_bytes: float = LARGE_BYTES, /) -> bool:
        """Return whether a snapshot stores a value in pieces. Replicas need not agree on that."""
        return self.measure_memory(value, _SAMPLES) > large_bytes

    def split(self, value: T, /) -> Iterator[bytes]:
        """Serialize a value in pieces of bounded size, from which :meth:`join` can tell the last.

        The default cuts up the packed form. A type for which that is a large copy overrides both methods.
        """
        packed = self.pack(value)
        yield from (packed[at : at + PIECE_BYTES] for at in range(0, len(packed), PIECE_BYTES))
        yield b""

    def join(self) -> Joining[T]:
        """Build a value from the output of :meth:`split`."""
        packed = BytesIO()  # which grows in place, and gives up its buffer without a copy
        while piece := (yield):
            packed.write(piece)
        return self.unpack(packed.getvalue())

    def join_blocking(self) -> Joining[T]:
        """Like :meth:`join`, for a node that is not serving. It may save time by leaving much work to the last piece."""
        return self.join()

    def digest_parts(self, value: T, /) -> Iterable[Part]:
        """Return the byte strings to hash. Override this if equal values may be packed differently, or can be large."""
        return [self.pack(value)]

    def digest(self, value: T, /) -> bytes:
        """Return the 16-byte hash of :meth:`digest_parts`."""
        return hash_generated(self.digest_parts, value)

    def summed_digest(self, _value: T, /) -> bytes | None:
        """Return what replaces :meth:`digest` from cluster version 11, if the value is too large to be sorted in memory.
        It is the sum of the hashes of the elements.
        """
        return None

    # ------------------------------------------------------------ tiering
    def pageable(self, _value: T, /) -> Pageable | None:
        """Return the form of a value that can move to disk in pages, if the type has one. If that is not the value itself,
        it takes the value's place before any elements move.
        """
        return None

    def paged_bytes(self, _value: T, /) -> int:
        """Return the part of :meth:`measure_memory` that is on disk."""
        return 0

    def join_paged(self, _pager: PagerIfFull, /) -> Joining[Any] | None:
        """Like :meth:`join`, for a value that may not fit into memory. None if the type has no pages."""
        return None

    spill_length_max: ClassVar[int] = 10_000
    """The largest ``len`` at which a value may move to disk whole (:mod:`raftkv.store.cold`), or -1 for never.
    Packing or unpacking it should not take much longer than ten milliseconds.
    """

    # ------------------------------------------------------------ deterministic sizes (see raftkv.store.sizes)
    length_per_work_unit: ClassVar[int] = ELEMENTS_PER_UNIT
    """The ``len`` of a value at which freeing the value costs as much as deleting one small key."""
    length_costs_steps: ClassVar[bool] = True
    """Whether the cost of a command in a script may depend on a value's ``len``."""

    def direct_bytes(self, value: T, /) -> int:
        """Return the part of a value's size that is known without visiting its elements. A scalar type may use only
        ``len``, because ``value`` may be the stub of a cold value.
        """
        return len(value) if self.is_scalar else 0

    def element_bytes(self, _value: T, /) -> int:
        """Return the part of a container's size, in bytes, that can be found only by visiting its elements.
        :meth:`direct_bytes` returns the rest.
        """
        return 0

    def repeated_bytes(self, _value: T, /) -> int:
        """Return the length of the strings that a value shares in memory, each as often as its serialized forms repeat it."""
        return 0

    def estimate_memory(self, value: T, _samples: int, /) -> int:
        """Return the size that MEMORY USAGE reports when it runs as part of a log entry. The result must be the same on
        every replica.
        """
        return self.direct_bytes(value) + self.element_bytes(value)

    # ------------------------------------------------------------ actual memory use (see raftkv.store.memory)
    @abstractmethod
    def measure_memory(self, value: T, samples: int, /) -> int:
        """Return the bytes that a value uses in this process, extrapolated from ``samples`` elements (0 for all). Its pages
        count as if they were in memory.
        """

    # ------------------------------------------------------------ elements
    @abstractmethod
    def elements(self, value: T, /) -> list[Any]:
        """Return the contents of ``value`` as a list, for RDB imports and the offline tools. Each item is a byte
        string, or a tuple of byte strings and numbers such as (member, score).
        """

    def command_elements(self, value: T, /) -> list[Any]:
        """Like :meth:`elements`, for :meth:`add_commands`. Override this if an element can be too large for a command."""
        return self.elements(value)

    @abstractmethod
    def from_elements(self, elements: list[Any], /) -> T | Replay:
        """Build a value from the elements of a DUMP payload. Raises PayloadError if they are invalid."""

    @abstractmethod
    def add_commands(self, key: bytes, elements: list[Any], /) -> Iterable[list[bytes]]:
        """Return the commands that add one or more elements to ``key``, creating it if necessary."""

    def replace_command(self, _key: bytes, _elements: list[Any], _expire_at_ms: int | None, /) -> list[bytes] | None:
        """Return a single command that overwrites a key of any type with the given elements and expiry time, as SET
        does. Return None if this value type has no such command.
        """
        return None

    def equal(self, value: T, other: T, /) -> bool:
        """Return whether ``raftkv diff`` considers two values equal."""
        return self.elements(value) == self.elements(other)

    def format_element(self, element: Any, text: Callable[[bytes], str], /) -> str:
        """Format an element for ``raftkv diff``. ``text`` abbreviates and escapes a byte string."""
        if isinstance(element, bytes):
            return f'"{text(element)}"'
        return ": ".join(self.format_element(part, text) if isinstance(part, bytes) else str(part) for part in element)

    # ------------------------------------------------------------ RDB files and DUMP payloads
    rdb_type: ClassVar[int]
    """The RDB type number of the encoding that :meth:`write_rdb` produces."""
    rdb_version: ClassVar[int] = 9
    """The RDB version in the footer of this type's DUMP payloads."""
    rdb_readers: ClassVar[Mapping[int, ReadElements]] = {}
    """The readers for imports and RESTORE, by RDB type number."""
    module_readers: ClassVar[Mapping[int, ReadElements]] = {}
    """The readers for a type that Redis implements as a module, by module ID. A reader starts after the ID."""
    module_advice: ClassVar[str] = ""
    """What to tell the user when an import meets this module in an encoding that has no reader."""
    redis_import_readers: ClassVar[Mapping[int, ReadElements]] = {}
    """The readers for encodings of Redis 7.4 and later. RESTORE uses them only from cluster version 8 on, because a
    log in which it rejected such a payload has to replay to the same state.
    """
    valkey_import_readers: ClassVar[Mapping[int, ReadElements]] = {}
    """The same for Valkey 9, whose RDB type numbers differ from those of Redis from 22 on."""
    restore_version: ClassVar[int] = V1
    """The cluster version from which RESTORE accepts this type. A new type must name the version that introduces it."""

    @abstractmethod
    def write_rdb(self, value: T, /) -> Iterable[bytes]:
        """Serialize the part of a value's RDB record that follows the key. A type whose values can be large generates the
        parts one by one, so that they are never all in memory.
        """

    def without_module(self, value: T, /) -> tuple[int, Iterable[bytes]]:
        """Return the RDB type and the encoding to send to a Redis replica that has no modules."""
        return self.rdb_type, self.write_rdb(value)


def pack_if_short(strings: list[bytes]) -> bytes | None:
    """Pack strings, unless the copy would take more memory than their objects do."""
    return pack_parts(strings) if sum(map(len, strings)) < BYTES_OVERHEAD * len(strings) else None


class ContainerType(ValueType[T]):
    """The base class of the list, set, hash and sorted set types.

    A stored value of these types is never empty. Each of them has a CRDT counterpart, so eventually consistent
    databases support it.
    """

    snapshot_version = 1
    eventual_refusal = None

    empty_bytes: ClassVar[int]
    """The size of an empty container, for :meth:`estimate_memory`."""
    index_bytes: ClassVar[int]
    """The container's overhead per element, for :meth:`estimate_memory`."""

    @abstractmethod
    def objects(self, value: T, count: int, /) -> Iterable[bytes | float]:
        """Return the strings and scores of the first ``count`` elements, for :meth:`estimate_memory`."""

    def save(self, value: Any, log: UndoLog, /) -> bool:
        is_logging: bool = value.save(log)
        return is_logging

    def pack(self, value: T, /) -> bytes:
        return pack_container(value)

    def unpack(self, raw: bytes, /) -> T:
        value: T = unpack_container(self.value_class, raw)
        return value

    def split(self, value: T, /) -> Iterator[bytes]:
        yield from split_container(value)
        yield b""

    def join(self) -> Joining[T]:
        return self._join(ContainerBuilder(self.value_class))

    def join_blocking(self) -> Joining[T]:
        return self._join(ContainerBuilder(self.value_class, may_block=True))

    def _join(self, builder: ContainerBuilder) -> Joining[Any]:
        while piece := (yield):
            builder.add(piece)
        return builder.finish()

    def measure_memory(self, value: Any, samples: int, /) -> int:
        size: int = value.memory(samples)
        return size

    def from_elements(self, elements: list[Any], /) -> T:
        try:
            packed = self._pack_elements(elements) if len(elements) > _INSERTED_MAX else None
            value: T = self.value_class(elements) if packed is None else self.unpack(packed)
        except ValueError:
            value = self.value_class()
        if not 0 < len(value) == len(elements):
            raise PayloadError(f"the payload holds a {self.name} that is empty, or has an element twice")
        return value

    def _pack_elements(self, _elements: list[Any], /) -> bytes | None:
        """Return the packed value, if unpacking that is better than inserting each element. It builds trees in one pass."""
        return None

    def estimate_memory(self, value: T, samples: int, /) -> int:
        count = len(value)
        taken = count if samples == 0 else min(samples, count)
        measured = sum(
            BYTES_OVERHEAD + len(item) if isinstance(item, bytes) else _FLOAT_BYTES
            for item in self.objects(value, taken)
        )
        return self.empty_bytes + measured * count // taken + self.index_bytes * count

    def equal(self, value: T, other: T, /) -> bool:
        return value == other
