"""Turns one part of a sharded backup into the state of a shard of a new cluster.

Every node is restored on its own, from the same manifest, name and layout. So all compute the same directory, and nodes
that were given different ones get different cluster ids and reject each other.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import sha256
from pathlib import Path
from typing import Final, TypeAlias

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from persistence.files import Files
from persistence.storage import resolve
from raftkv.errors import RaftKVError
from raftkv.eventual.operations import decode_operation
from raftkv.machine.batch import encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import transaction_orders as orders
from raftkv.machine.shards.directory import Directory, Shard, ShardMember
from raftkv.machine.shards.slot_map import SlotMap, SlotRange
from raftkv.machine.shards.transfer import (
    drop_slots,
    eventual_operations,
    extension_records,
    install_extensions,
    install_part,
    pack_slots,
)
from raftkv.offline.manifest import Manifest, Part, encode_manifest
from raftkv.offline.points import RestoredState, load_point
from raftkv.offline.restore import STATE_HASH_DIGITS
from raftkv.store.slots import FOREIGN, SLOTS

Layout: TypeAlias = Mapping[int, Mapping[str, str]]
"""The peer address of each member of each new shard."""
_LOST_REPLY: Final = b"-ERR the request was applied, but its reply was lost when the cluster was restored\r\n"


def new_directory(manifest: Manifest, layout: Layout, name: str) -> Directory:
    """Return the directory of the new cluster. Raises RaftKVError if the layout does not fit the manifest."""
    numbers = [part.number for part in manifest.shards]
    if sorted(layout) != sorted(numbers) or not name:
        raise RaftKVError(
            "a sharded backup needs a new name in --cluster-id, and --shard NUMBER:ID=HOST:PORT,... with the members of "
            f"each of its shards ({', '.join(map(str, numbers))}). Pass the same on every node"
        )
    members = sorted((node, address, number) for number in numbers for node, address in layout[number].items())
    if any(len({member[field] for member in members}) < len(members) for field in (0, 1)):
        raise RaftKVError("node ids and peer addresses must be unique across all shards")
    fingerprint = sha256(encode_manifest(manifest) + repr(members).encode()).hexdigest()[:STATE_HASH_DIGITS]
    shards = tuple(
        Shard(
            number,
            f"{name}-s{number}.{fingerprint}",
            tuple(ShardMember(node, address, "") for node, address in sorted(layout[number].items())),
        )
        for number in numbers
    )
    if {shard.cluster_id for shard in shards} & {part.cluster_id for part in manifest.shards}:
        raise RaftKVError(f"{name} is the name of the source cluster: old nodes could mix with the new; choose another")
    return Directory(revision=1, shards=shards, id=f"{name}.{fingerprint}")


def load_part(folder: str | Path, part: Part, files: Files | None = None) -> RestoredState:
    """Load the source of a part, finish its transactions, and add the slots of its fallbacks. Raises RaftKVError."""
    point = load_source(folder, part, files)
    machine = point.machine
    finish_transactions(machine, part)
    for fallback in (item for item in part.older if item.slots):
        older = load_source(folder, fallback, files)
        point.warnings += older.warnings
        if older.machine.keyspace.placement.rules != machine.keyspace.placement.rules:
            raise RaftKVError(f"{fallback.source} has other placement rules than {part.source}; use another backup")
        for first, last in fallback.slots:
            point.older_slots += last + 1 - first
            drop_slots(machine, range(first, last + 1))
            records = []
            for data in pack_slots(older.machine, first, last):
                install_part(machine, data, 0, machine.index)
                records += extension_records([data])
                if machine.tier is not None:
                    machine.tier.after_entry(machine)
            install_extensions(machine, records)
    return point


def finish_transactions(machine: StateMachine, part: Part) -> None:
    """Commit the prepared parts that the manifest lists, abort the others, and leave no state of transactions."""
    state, commits = machine.transactions, set(() if isinstance(part.commits, UnsetType) else part.commits)
    if not commits <= set(map(str, state.prepared)):
        raise RaftKVError(f"the manifest is damaged: {part.source} lacks a transaction that it lists")
    if state.prepared or state.decisions:
        machine.reset_for_new_cluster()  # or a blocked client of the old cluster would take what a part pushes
        times = dict(part.commit_times or ())
        endings = [
            orders.Commit(name, times.get(str(name))) if str(name) in commits else orders.Abort(name)
            for name in state.prepared
        ]
        confirm = orders.Confirm([(name, _LOST_REPLY) for name in state.decisions])  # keeps their idempotency keys
        groups = b"".join(encode_group(orders.transaction_group(order)) for order in (*endings, confirm))
        index = machine.index
        machine.apply(index + 1, header(machine.stamp_ms, machine.cluster_version) + groups)
        machine.index = index  # the new log continues from the source's point
    state.restore(b"", machine.keyspace)


def load_source(folder: str | Path, part: Part, files: Files | None = None) -> RestoredState:
    """Load the source of a part. Raises RaftKVError unless it is the state that the manifest was made from."""
    path = resolve(str(folder), part.source)
    point = load_point(path, files, newest_run=True)
    found = (point.machine.shards.number, point.cluster_id, point.index, point.term)
    if found != (part.number, part.cluster_id, part.index, part.term):
        raise RaftKVError(
            f"{path} holds entry {point.index} of cluster {point.cluster_id}, but the manifest was made "
            f"from entry {part.index} of {part.cluster_id}"
        )
    return point


def settle_eventual(point: RestoredState) -> str:
    """Add the eventual keys of the moves that :func:`settle` has closed. Return why keys may be missing, if they may."""
    state, store = point.machine.shards, point.eventual
    if store is None or state.number is None:
        return ""
    for operation in point.moved_operations:
        store.receive(decode_operation(operation))
    if point.older_slots and state.directory.by_slot:
        return f"{point.older_slots:,} slot(s) come from older sources, without their eventual keys"
    count = 0
    for number in store.views.keys() & state.directory.by_slot:
        states = state.eventual_states(number)
        count += sum(
            len(keys) for slot, keys in store.views[number].keys_by_slot(range(SLOTS)) if states[slot] == FOREIGN
        )
    return f"the slots of {count:,} key(s) moved near that point, so their new shard may lack them" if count else ""


def settle(point: RestoredState, manifest: Manifest, part: Part, directory: Directory) -> None:
    """Close all moves, leave the shard with the keys of the slots that the manifest gives it, and set its directory."""
    machine = point.machine
    state, keyspace = machine.shards, machine.keyspace
    keyspace.now_ms = machine.stamp_ms
    for source in part.takes_from:
        if source not in state.incoming:
            raise RaftKVError(f"the manifest is damaged: {point.source} has no staged keys from shard {source}")
        parts = state.incoming[source].parts
        for data in parts:
            install_part(machine, data, 0, machine.index)
        install_extensions(machine, extension_records(parts))
        point.moved_operations += eventual_operations(parts)
        if state.directory.spreads_keys:
            state.spread_to = state.incoming[source].last + 1
    ranges = [SlotRange(first, last, item.number, 1) for item in manifest.shards for first, last in item.slots]
    for item in ranges:
        if item.shard != part.number:
            drop_slots(machine, range(item.first, item.last + 1))
    old, rules = state.directory, keyspace.placement.rules or UNSET
    state.directory = replace(
        directory, eventual=old.eventual, placement=rules, spread=old.spread, spreading=old.spreading
    )
    machine.placing.revision = 0
    state.map, state.outgoing, state.incoming = SlotMap(ranges), None, {}
    machine.catalog.forget_revision()
