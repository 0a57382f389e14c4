"""The snapshot format of the keyspace, which :mod:`raftkv.store.dump` writes and :mod:`raftkv.store.loader` reads.

The stream is a sequence of frames: length (u64), xxh3-64 of the body (u64), body. All numbers are little-endian. The
first byte of a body gives the frame type:

=====  =======  ==================================================================================================
``H``  header   magic ``raftkv``, version (u16), ``now_ms`` (i64); if there are ``V`` or ``P`` frames, then the
                version that the value types need (u16)
``N``  count    the number of databases (u16), if it is above 16; before any key (cluster version 10)
``I``  index    database (u8), then the collection, prefix and path of a JSON index as a packed list of strings
``S``  search   database (u8), then the arguments of FT.CREATE as a packed list of strings (version 5), or a
                list of one string, the ``SearchDefinition`` as a MessagePack map (version 7)
``K``  keys     database (u8), then a table stored by column: slots, key counts per slot, value types, key lengths,
                value lengths, keys, values
``L``  large    database (u8), value type (u8), key; the frames of its value follow (cluster version 11)
``M``  piece    one piece of that value, as :meth:`raftkv.store.value_types.base.ValueType.split` makes it
``V``  values   database (u8), count (u32), then a table of cold values stored by column: value types (u8), ``len`` of
                the values (u32), digests (u64), key lengths (u32), packed lengths (u32), keys, packed values
``X``  expiry   database (u8), count (u32), key lengths (u32 each), times in ms (i64 each), keys
``C``  copy     database (u8), source database (u8) (version 6)
``D``  delta    a MessagePack array of the layouts of some slots of that copy (:mod:`raftkv.store.deltas`)
``P``  record   length of an extension's name (u8), the name, one of its records (version 6)
``E``  end      total number of keys (u64) and of expiry times (u64); nothing may follow
=====  =======  ==================================================================================================

The layout is columnar so that, without the C extension, :mod:`struct` and slicing can work in bulk.
The insertion order of keys, fields and members is preserved: it affects replies, and a replica that loaded a snapshot
must reply like one that did not. Chunk boundaries have no meaning, and the loader accepts any split of the stream.

The version is the lowest one that can hold every value type the keyspace has ever used (2 for streams, 3 for JSON), so
that older releases can read the dumps of clusters that use no newer type.

A large value takes its place in the order of keys between two ``K`` frames, so that neither side holds it twice.
If it had pages on disk, an empty ``V`` frame precedes it, which tells a node without tiering that the data may not fit.

A dump with cold values (:mod:`raftkv.store.cold`) has at least version 4. A cold value keeps its key's place in a ``K``
frame, with type 5 and no content. The values follow in the order of their records, which is their order on disk. In
slot order, each would cost a random read.

A database that began as a copy of another comes after all ordinary databases, and after its source. Its ``C`` frame is
followed by ``K`` and ``V`` frames with its own keys, ``D`` frames, and its index definitions.

The records of extensions (:mod:`raftkv.store.extensions`) follow all keys. A dump without any keeps its lower version.
"""

from __future__ import annotations

import struct
from typing import Final

from raftkv.store.parts import corrupt_snapshot
from raftkv.store.value_types.registry import LONG_STRING_NUMBER

COLD_VERSION: Final = 4
"""The first version that can hold cold values. No value type may use this number as its ``snapshot_version``."""

SEARCH_VERSION: Final = 5
"""The first version that can hold the definitions of search indexes."""

EXTENSIONS_VERSION: Final = 6
"""The first version that can hold extensions."""

FULL_SEARCH_VERSION: Final = 7
"""The first version that can hold search indexes of format 2, added fields, aliases and synonyms."""

COLD_TYPE: Final = LONG_STRING_NUMBER
TYPES_VERSION: Final = struct.Struct("<H")
VALUES: Final = struct.Struct("<cBI")
LARGE: Final = struct.Struct("<cBB")
MAGIC: Final = b"raftkv"
FRAME: Final = struct.Struct("<QQ")
HEADER: Final = struct.Struct("<c6sHq")
COUNT: Final = struct.Struct("<cH")
PREFIX: Final = struct.Struct("<cB")
"""The type and database of a ``K`` or ``X`` frame. :mod:`raftkv.fast.plain_key_frames` handles the rest."""
COPY: Final = struct.Struct("<cBB")
END: Final = struct.Struct("<cQQ")
END_BYTES: Final = END.size
"""The number of trailing bytes of a dump that :func:`parse_end_frame` needs."""


def parse_end_frame(tail: bytes) -> tuple[int, int]:
    """Return (key count, expiry count) from the last :data:`END_BYTES` bytes of a dump. Raises InvariantError if they
    are not an end frame.
    """
    if len(tail) != END.size or tail[:1] != b"E":
        raise corrupt_snapshot("it does not end with an end frame")
    _, keys, expiries = END.unpack(tail)
    return keys, expiries
