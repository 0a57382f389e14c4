"""The simulator finds bugs that are injected into JSON indexes and ACL changes.

test_simulation.py shows that the profiles `documents` and `users` pass without them.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from chaos.sim.profiles import PROFILES
from raftkv.access.permissions import Rights
from raftkv.commands.json import queries
from raftkv.indexes.definitions import Index
from raftkv.machine.users import Users
from raftkv.store.loader import _FrameLoader
from raftkv.vectors.vector_set import VectorSet
from tests.simulation.engines import Simulator


def indexes_only_new_documents(note, index, key, box):
    if key not in index.by_key:
        note(index, key, box)


def loads_keys_without_indexing(load_keys, loader, *columns):
    database = loader.keyspace.databases[0]
    collections, database.collections = database.collections, None
    load_keys(loader, *columns)
    database.collections = collections


def does_not_wait_for_the_build(*_):
    return None


def keeps_the_first_vector(put, vectors, name, record):
    return put(vectors, name, vectors.records.get(name, record))


def ignores_the_revision(apply, users, context, words):
    return apply(users, context, [b"%d" % users.table.revision, *words[1:]])


def forgets_users_in_snapshots(restore, users, _packed, keyspace):
    restore(users, b"", keyspace)


def allows_everything(*_):
    return None


BUGS = (
    ("documents", Index, "update_key", indexes_only_new_documents, "document not found"),
    ("documents", _FrameLoader, "_index_and_spill", loads_keys_without_indexing, "document not found"),
    ("documents", queries, "require_complete", does_not_wait_for_the_build, "document not found"),
    ("documents", VectorSet, "put", keeps_the_first_vector, "vector not found"),
    ("users", Users, "apply", ignores_the_revision, "lost ACL change"),
    ("users", Users, "restore", forgets_users_in_snapshots, "lost ACL change"),
    ("users", Rights, "refusal", allows_everything, "wrong rights"),
)


@pytest.mark.parametrize("case", BUGS, ids=lambda case: case[3].__name__)
def test_an_injected_bug_is_found(finds, monkeypatch, case):
    profile, owner, name, bug, kind = case
    method = getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *args: bug(method, *args))
    short = replace(PROFILES[profile], storm_s=3.0, calm_s=0.5)
    finds(Simulator(short), kind)
