"""Exports the data of a state machine in Redis' RDB format."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from raftkv.machine.machine import StateMachine
from raftkv.store.keyspace import Database
from raftkv.store.rdb import writer


def export_rdb(
    machine: StateMachine,
    facts: dict[str, str],
    *,
    empty: bool = False,
    functions: bool = False,
    others: Mapping[int, Database] | None = None,
    modules: writer.Modules = "all",
    field_ttls: bool = True,
) -> Iterator[bytes]:
    """Yield all databases as an RDB file, in chunks. With ``empty``, the file has no keys.

    ``facts`` become the file's AUX metadata fields. ``others`` maps a database number to a database to write in
    place of the machine's own. With ``functions``, the file includes function libraries and needs Redis 7 or
    later.
    """
    machine.keyspace.now_ms = machine.stamp_ms
    databases = machine.keyspace.with_views(others or {})
    libraries = machine.keyspace.library.functions.values() if functions else ()
    yield from writer.dump([] if empty else databases, facts, libraries, modules=modules, field_ttls=field_ttls)
