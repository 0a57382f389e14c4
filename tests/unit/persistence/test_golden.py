"""Files of every past format version stay readable, and the current formats are still written identically."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

import persistence.apply_progress
import persistence.backup
import persistence.directory
import persistence.entries
import persistence.segment
import persistence.snapshot_file
import raftkv.consensus.repair.aborts
import raftkv.eventual.disk_format
import raftkv.machine.batch
import raftkv.machine.snapshot
import raftkv.offline.manifest
from chaos.tier import MemoryEngine
from persistence.files import OsFiles
from persistence.snapshots import SnapshotContent
from persistence.wal import Log
from raftkv.machine.machine import StateMachine
from raftkv.offline.entries import explain
from raftkv.store.cold import ColdStore, Placement
from raftkv.store.digest import digest_of
from raftkv.store.dump_format import EXTENSIONS_VERSION
from raftkv.store.loader import load
from raftkv.store.value_types.registry import newest_snapshot_version
from raftkv.versions import V10
from tests.golden import write

GOLDEN = Path(write.__file__).parent
NAMES = sorted(path.name for path in GOLDEN.iterdir() if (GOLDEN / f"{path.name}.expected").exists())
NEWEST = dict(write.current())


def copied(name: str, tmp_path: Path) -> Path:
    copy = tmp_path / name
    shutil.copytree(GOLDEN / name, copy) if (GOLDEN / name).is_dir() else shutil.copy(GOLDEN / name, copy)
    return copy


def read(path: Path) -> Any:
    return json.loads(json.dumps(write.READERS[path.name.partition("-")[0]](path)))


def expected(name: str) -> Any:
    return json.loads((GOLDEN / f"{name}.expected").read_text(encoding="utf-8"))


@pytest.mark.parametrize("name", NAMES)
def test_an_old_file_is_still_readable(name, tmp_path):
    assert read(copied(name, tmp_path)) == expected(name)


@pytest.mark.parametrize("name", [name for name in NAMES if name.startswith("log-")])
def test_an_old_log_can_be_appended_to(name, tmp_path):
    with Log.open(str(copied(name, tmp_path))) as log:
        assert (log.first_index, log.last_index, log.last_term) == (4, 13, 5)
        assert (log.hard_state.term, log.hard_state.voted_for) == (5, "n2")
        rows = {row["index"]: row for row in expected(name) if row["kind"] == "entry"}  # the last of each index counts
        for payload, index, term in log.entries(4, 10):
            assert {"term": term, **explain(payload, index)}.items() <= rows[index].items()
        log.append(14, 5, b"\x01")
        log.sync()


@pytest.mark.parametrize(
    ("kind", "version"),
    [
        ("log-{}", persistence.segment.FORMAT_VERSION),
        ("snapshot-{}-state-*", persistence.snapshot_file.FORMAT_VERSION),
        ("snapshot-*-state-{}", raftkv.machine.snapshot.VERSION),
        ("identity-{}", persistence.directory.FORMAT_VERSION),
        ("backup-{}", persistence.backup.FORMAT_VERSION),
        ("entries-{}", persistence.entries.FORMAT_VERSION),
        ("batch-{}", raftkv.machine.batch.VERSION),
        ("abort-{}", raftkv.consensus.repair.aborts.VERSION),
        ("manifest-{}", raftkv.offline.manifest.FORMAT_VERSION),
        ("progress-{}", persistence.apply_progress.VERSION),
        ("eventual-{}", raftkv.eventual.disk_format.VERSION),
    ],
)
def test_there_is_a_file_of_each_version(kind, version):
    for number in range(1, version + 1):
        assert list(GOLDEN.glob(kind.format(number))), (
            f"{kind.format(number)}: python -m tests.golden.write, before the version changes again"
        )


def test_every_version_of_the_keyspace_has_a_snapshot():
    # Those of version 1 do not say so in their names.
    for version in range(2, max(newest_snapshot_version(), EXTENSIONS_VERSION) + 1):
        assert list(GOLDEN.glob(f"snapshot-*-keys-{version}")), "python -m tests.golden.write"


def test_the_cold_values_of_an_old_snapshot_match_their_stored_digests():
    state = content(GOLDEN / "snapshot-1-state-6-keys-4")
    keys = state[4 + int.from_bytes(state[:4], "big") :]
    store = ColdStore(MemoryEngine())
    tiered = load([keys], Placement(store, 1 << 30))
    assert store.count == 8
    assert dict(tiered[0].items()).keys() == dict(load([keys])[0].items()).keys()  # reading verifies each digest
    assert digest_of(tiered) == digest_of(load([keys]))


def test_every_file_has_its_content_beside_it():
    files = {
        path.name
        for path in GOLDEN.iterdir()
        if path.suffix not in {".py", ".expected", ".json"} and path.name not in {"__pycache__", "logs"}
    }
    assert files == set(NAMES)
    assert set(NEWEST) <= set(NAMES)


@pytest.mark.parametrize("name", NEWEST)
def test_what_is_written_today_is_the_same(name, tmp_path):
    """A layout change needs a new version. Compressed bytes may vary with the library, but their content may not."""
    written = tmp_path / name
    NEWEST[name](written)
    if name in {
        "batch-1",
        "batch-2",
        "batch-4",
        "batch-9",
        "batch-10",
        "boot-1",
        "catalog-10",
        "configuration-10",
        "configuration-10-autopilot",
        "copied-1",
        "eventual-2",
        "eventual-3",
        "eventual-4",
        "orders-7",
        "orders-10",
        "orders-11-abandoned",
        "orders-11-shifted",
        "replies-11",
        "transactions-10",
        "transactions-11",
        "log-1",
        "log-2",
        "identity-1",
        "identity-1-log",
        "identity-1-moving",
        "identity-1-without-disk",
    }:
        assert image(written) == image(GOLDEN / name)
    if name.startswith("snapshot-"):
        assert content(written) == content(GOLDEN / name)
    assert read(written) == expected(name)


def image(path: Path) -> dict[str, bytes]:
    return {item.name: item.read_bytes() for item in ([path] if path.is_file() else path.iterdir())}


def content(path: Path) -> bytes:
    return b"".join(SnapshotContent(OsFiles().open_read(str(path))))


def test_cluster_version_10_keeps_none_of_the_state_that_bounds_replies():
    machine = StateMachine()
    for index, entry in enumerate(write.kept_replies_entries(), 9):
        machine.apply(index, entry[:1] + bytes([V10]) + entry[2:])
    for mark in ("Trial(", "FROM-REPLY", "None, -1,", "(-1, "):
        assert mark in "".join(expected("replies-11"))
        assert mark not in "".join(write.read_kept_replies(machine))
