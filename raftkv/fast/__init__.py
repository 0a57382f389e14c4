"""The fast path: the containers and a few hot functions, in C if the extension could be built, otherwise in Python.

* :class:`HashValue`, :class:`ListValue`, :class:`IndexedSet` and :class:`ZSet` are the compact values of
  :mod:`raftkv.fast.containers`, and :func:`set_lazy_queue` has large ones freed in steps;
* :class:`KeyTable` holds the keys of the hash slot that :func:`key_slot` gives, with their values and deadlines;
* :func:`use_slabs` gives both an allocator of their own;
* :func:`adopt_json`, :func:`copy_json`, :func:`release_json`, :func:`raise_registers`, :func:`count_registers` and
  :func:`count_rows_below` are the inner loops of JSON documents, HyperLogLogs and streams;
* :func:`select_members` intersects and subtracts sets, and :func:`sort_strings` sorts elements;
* :func:`parse` splits bytes into commands;
* :func:`scan` classifies a pipeline without creating an object for any argument, and :func:`scan_groups` does the same
  for transactions and session requests;
* :func:`run` executes the most common commands from RESP bytes to encoded replies, directly on the tables of a database,
  and :func:`run_each` and :func:`run_sessions` do the same for the input of many clients and for session requests;
* :func:`has_prefix` matches a key against a key filter, whose keys those three leave to the general path;
* :func:`read_groups` decodes the common parts of a log entry;
* :func:`split_replies` and :func:`decode_scalars` take encoded replies apart, :func:`total_length` measures them, and
  :func:`encode_reply` encodes the reply of a Python handler;
* :func:`measure_payload` and :func:`encode_parts` measure and encode replies of any length;
* :func:`split_by_shard` and :func:`merge_replies` divide a pipeline among shards and put its replies back in order,
  :func:`describe_commands` lists its slots and names, and :func:`advance_replies` finds where replies end;
* :func:`capture_strings` turns writes to plain strings in an eventual database into CRDT operations, and
  :func:`apply_strings` applies such operations from other members;
* :class:`MemoryAccounting` tracks the size and the LRU/LFU data of each key while memory is limited, :func:`weigh`
  and :func:`weigh_key` measure strings and keys, and :func:`delete_keys` evicts;
* :class:`ColdValue` stands for a value on disk, :class:`ColdTotals` counts such values, and :func:`holds_cold_values`
  looks for them in a slot;
* :func:`database_parts` collects the arguments that describe a database to :func:`run` and to scripts;
* :class:`SavepointBase` opens and commits the savepoint of a script or transaction;
* :func:`key_frames` and :func:`deadline_frames` write the keys of a snapshot, and :func:`load_keys` and
  :func:`load_deadlines` read them;
* :func:`pack_container`, :func:`split_container` and :func:`pack_parts` serialize containers and lists of strings, and
  :func:`unpack_container`, :class:`ContainerBuilder` and :func:`unpack_parts` are their inverses;
* :func:`store_entries` and :func:`load_entries` do the same for a sealed block of a stream;
* :func:`read_short_stream` checks and seals a packed stream of one block;
* :func:`gather_tuples` rebuilds the entries of a cached index;
* :class:`ExpiryIndex` keeps the keys of a database in order of their deadlines;
* :func:`find_cold` finds the cold values that commands will read;
* :func:`seal_entries` and :func:`unseal_entries` convert a block of a stream to its compact form and back, and
  :func:`stream_node` encodes it as a listpack for RDB files;
* :func:`count_bits` and :func:`combine_bits` do the work of BITCOUNT and BITOP;
* :func:`encode_rdb_items`, :func:`decode_rdb_elements`, :func:`expand_lzf`, :func:`decode_listpack` and
  :func:`append_stream_node` are the inner loops of RDB files and DUMP payloads;
* :func:`read_stream_range` reads entries from the blocks of a stream, and :func:`describe_pending` from its groups;
* :func:`read_sockets` and :func:`write_replies` do socket I/O for many clients at once, and keep each client's
  :class:`ClientSocket` up to date;
* :func:`read_frames` decodes the common messages between members;
* :func:`murmur` hashes an element, :func:`register_of` finds its register in a HyperLogLog, and :func:`raise_sketch`
  changes such registers;
* :func:`sum_counters` merges count-min sketches;
* :func:`parse_decimal` parses common integers;
* :func:`interleave` and :func:`decode_score` convert geohashes, and :func:`members_near` selects those in an area.

These functions leave anything uncommon untouched, and the caller falls back to the general path:
:mod:`raftkv.protocol.parser` for parsing and the handlers in :mod:`raftkv.commands` for execution. So each command is
defined in one place, and both implementations give the same replies; only the speed differs. ``INFO server`` shows
which implementation is in use.

Set the environment variable ``RAFTKV_FAST_PATH=python`` to use the Python implementation even if the extension is
built.
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from raftkv.fast import plain

try:
    if os.environ.get("RAFTKV_FAST_PATH") == "python":
        raise ImportError
    from raftkv.fast._fast import (
        ClientSocket,
        ColdTotals,
        ColdValue,
        ContainerBuilder,
        ExpiryIndex,
        HashValue,
        IndexedSet,
        KeyTable,
        ListValue,
        MemoryAccounting,
        SavepointBase,
        Scores,
        ZSet,
        adopt_json,
        advance_replies,
        append_stream_node,
        apply_strings,
        capture_strings,
        combine_bits,
        copy_json,
        count_bits,
        count_registers,
        count_rows_below,
        database_parts,
        deadline_frames,
        decode_listpack,
        decode_rdb_elements,
        decode_scalars,
        decode_score,
        delete_keys,
        describe_commands,
        describe_pending,
        encode_parts,
        encode_rdb_items,
        encode_reply,
        expand_lzf,
        find_cold,
        gather_tuples,
        has_prefix,
        holds_cold_values,
        interleave,
        key_frames,
        key_slot,
        load_deadlines,
        load_entries,
        load_keys,
        measure_payload,
        members_near,
        merge_replies,
        murmur,
        pack_container,
        pack_parts,
        parse,
        parse_decimal,
        raise_registers,
        raise_sketch,
        read_frames,
        read_groups,
        read_short_stream,
        read_sockets,
        read_stream_range,
        register_of,
        release_json,
        run,
        run_each,
        run_sessions,
        scan,
        scan_groups,
        seal_entries,
        select_members,
        set_lazy_queue,
        sort_strings,
        split_by_shard,
        split_container,
        split_replies,
        store_entries,
        stream_node,
        sum_counters,
        total_length,
        unpack_container,
        unpack_parts,
        unseal_entries,
        use_slabs,
        weigh,
        weigh_key,
        write_replies,
    )
except ImportError:
    if not TYPE_CHECKING:  # callers are checked against the C types, which offer less
        from raftkv.fast.containers.hashes import HashValue
        from raftkv.fast.containers.lists import ListValue
        from raftkv.fast.containers.sets import IndexedSet
        from raftkv.fast.containers.zsets import Scores, ZSet
    from raftkv.fast.containers.json_trees import adopt_json, copy_json, release_json
    from raftkv.fast.containers.membership import select_members
    from raftkv.fast.containers.packing import ContainerBuilder, pack_container, split_container, unpack_container
    from raftkv.fast.containers.registers import count_registers, raise_registers
    from raftkv.fast.containers.sorted_rows import count_rows_below
    from raftkv.fast.containers.tuples import gather_tuples
    from raftkv.fast.plain import (
        ClientSocket,
        apply_strings,
        capture_strings,
        database_parts,
        decode_scalars,
        delete_keys,
        encode_reply,
        has_prefix,
        murmur,
        parse,
        read_frames,
        read_groups,
        read_sockets,
        run,
        run_each,
        run_sessions,
        scan,
        scan_groups,
        set_lazy_queue,
        split_replies,
        stream_node,
        total_length,
        use_slabs,
        write_replies,
    )
    from raftkv.fast.plain_accounting import MemoryAccounting, weigh, weigh_key
    from raftkv.fast.plain_bitmaps import combine_bits, count_bits
    from raftkv.fast.plain_cold import ColdTotals, ColdValue, holds_cold_values
    from raftkv.fast.plain_expiry_index import ExpiryIndex
    from raftkv.fast.plain_find_cold import find_cold
    from raftkv.fast.plain_key_frames import deadline_frames, key_frames, load_deadlines, load_keys
    from raftkv.fast.plain_key_table import KeyTable, key_slot
    from raftkv.fast.plain_numbers import decode_score, interleave, members_near, parse_decimal, sum_counters
    from raftkv.fast.plain_parts import pack_parts, unpack_parts
    from raftkv.fast.plain_pending import describe_pending
    from raftkv.fast.plain_proxy import advance_replies, describe_commands, merge_replies, split_by_shard
    from raftkv.fast.plain_rdb import (
        append_stream_node,
        decode_listpack,
        decode_rdb_elements,
        encode_rdb_items,
        expand_lzf,
    )
    from raftkv.fast.plain_replies import encode_parts, measure_payload
    from raftkv.fast.plain_savepoint import SavepointBase
    from raftkv.fast.plain_sketches import raise_sketch, register_of
    from raftkv.fast.plain_sorting import sort_strings
    from raftkv.fast.sealed_blocks import read_short_stream, read_stream_range, seal_entries, unseal_entries
    from raftkv.fast.stored_blocks import load_entries, store_entries

FORM: Final = "python" if run is plain.run else "c"

__all__ = [
    "FORM",
    "ClientSocket",
    "ColdTotals",
    "ColdValue",
    "ContainerBuilder",
    "ExpiryIndex",
    "HashValue",
    "IndexedSet",
    "KeyTable",
    "ListValue",
    "MemoryAccounting",
    "SavepointBase",
    "Scores",
    "ZSet",
    "adopt_json",
    "advance_replies",
    "append_stream_node",
    "apply_strings",
    "capture_strings",
    "combine_bits",
    "copy_json",
    "count_bits",
    "count_registers",
    "count_rows_below",
    "database_parts",
    "deadline_frames",
    "decode_listpack",
    "decode_rdb_elements",
    "decode_scalars",
    "decode_score",
    "delete_keys",
    "describe_commands",
    "describe_pending",
    "encode_parts",
    "encode_rdb_items",
    "encode_reply",
    "expand_lzf",
    "find_cold",
    "gather_tuples",
    "has_prefix",
    "holds_cold_values",
    "interleave",
    "key_frames",
    "key_slot",
    "load_deadlines",
    "load_entries",
    "load_keys",
    "measure_payload",
    "members_near",
    "merge_replies",
    "murmur",
    "pack_container",
    "pack_parts",
    "parse",
    "parse_decimal",
    "raise_registers",
    "raise_sketch",
    "read_frames",
    "read_groups",
    "read_short_stream",
    "read_sockets",
    "read_stream_range",
    "register_of",
    "release_json",
    "run",
    "run_each",
    "run_sessions",
    "scan",
    "scan_groups",
    "seal_entries",
    "select_members",
    "set_lazy_queue",
    "sort_strings",
    "split_by_shard",
    "split_container",
    "split_replies",
    "store_entries",
    "stream_node",
    "sum_counters",
    "total_length",
    "unpack_container",
    "unpack_parts",
    "unseal_entries",
    "use_slabs",
    "weigh",
    "weigh_key",
    "write_replies",
]
