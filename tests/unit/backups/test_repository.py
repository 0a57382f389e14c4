"""Leaders may write a shared archive in any order, and a restore finds the right cluster and point in a prefix."""

from __future__ import annotations

import base64
import json
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace
from pyrage import x25519

from persistence.archive import RunStart, run_starts, runs
from persistence.backup import format_timestamp
from persistence.markers import pruning_index
from persistence.points import verify
from persistence.storage import Storage
from raftkv.backups.timeline import Timeline
from raftkv.errors import RaftKVError
from raftkv.machine.lineage import Epoch, Fork, Lineage
from raftkv.machine.summary import StateSummary
from raftkv.offline import repository
from raftkv.offline.checked_json import encode_checked
from tests.repetition import soak_after
from tests.unit.backups.stored import Stored, at, restore

GOLDEN = Path(__file__).parents[2] / "golden"


@pytest.mark.parametrize("seed", soak_after(2, range(8)))
def test_former_leaders_that_go_on_writing_do_no_harm(tmp_path, seed):
    stored, rng = Stored(tmp_path), Random(seed)
    leaders = [stored.leader()]
    for _ in range(16):
        if rng.random() < 0.3:
            leaders.append(stored.leader())
        leader = rng.choice(leaders)
        if leader.run and rng.random() < 0.15:  # its log no longer has the next entries, but its successor's may
            leader.begin_run(*stored.origin(leader.added.index + rng.randint(1, 3)), StateSummary())
        else:
            stored.archive(leader.added.index + rng.randint(2, 4), leader, base=rng.random() < 0.2)
    assert list(verify(stored.log, Storage())) == []
    last = max(leader.archived.index for leader in leaders)
    assert stored.leader().archived.index == restore(tmp_path)[1] == last
    points = [index for run in runs(stored.log, Storage()) for index in range(run.first, run.last + 1)]
    assert [restore(tmp_path, index)[1] for index in points] == points


def test_a_time_without_a_point_is_refused_unless_an_earlier_one_is_accepted(tmp_path):
    stored, warnings = Stored(tmp_path), []
    stored.archive(5)
    stored.back_up(8)
    (leader := stored.leader()).begin_run(*stored.origin(12), StateSummary())
    stored.archive(15, leader)
    assert [restore(tmp_path, index, warn=warnings.append)[1] for index in (3.5, 13)] == [3, 13]
    assert warnings == []
    for index, last in ((7, 5), (10, 8), (99, 15)):
        with pytest.raises(RaftKVError, match=f"Pass --to-time {format_timestamp(at(last))}, .* --strict"):
            restore(tmp_path, index)
        assert restore(tmp_path, last)[1] == last
        assert restore(tmp_path, index, warn=warnings.append, accept_earlier=True)[1] == last
    assert ["no entry from" in text for text in warnings] == [True, False, True]
    assert "does not continue the backup" in warnings[1]
    with pytest.raises(RaftKVError, match=r"is before .* whose first timestamp"):
        restore(tmp_path, 0)


def test_a_missing_or_damaged_file_is_an_error_and_not_an_earlier_state(tmp_path):
    stored = Stored(tmp_path)
    for index in (5, 10, 15):
        stored.archive(index)
    middle = sorted(Path(stored.log).iterdir())[1]
    middle.write_bytes(middle.read_bytes()[:-1])
    with pytest.raises(RaftKVError, match="is damaged"):
        restore(tmp_path)
    middle.unlink()
    with pytest.raises(RaftKVError, match="lacks the entries 6 to 10"):
        restore(tmp_path)
    assert restore(tmp_path, 4)[1] == 4
    assert list(verify(stored.log, Storage()))
    assert "no base follows" in stored.leader().unusable


def test_a_successor_is_restored_and_a_finished_drill_is_not(tmp_path):
    drill, successor, warnings = "drill.0123456789ab", "shop2.0123456789ab", []
    Stored(tmp_path).archive(20)
    Stored(tmp_path, drill, started=5).archive(8)
    assert restore(tmp_path, warn=warnings.append) == ("shop", 20)
    assert f"name {tmp_path}/{drill}_aa" in warnings[0]
    assert restore(tmp_path / f"{drill}_aa") == (drill, 8)
    Stored(tmp_path, successor, started=25).archive(30)
    Stored(tmp_path, "nothing-yet", started=40)
    assert [restore(tmp_path, index) for index in (15, 27)] == [("shop", 15), (successor, 27)]
    assert restore(tmp_path, 22, accept_earlier=True) == ("shop", 20)
    assert restore(tmp_path, name="shop3") == restore(tmp_path, 30, name="shop2") == (successor, 30)
    assert restore(tmp_path, name="shop2") == ("shop", 20), "a late member of shop2 agrees with the others"


def test_a_group_keeps_its_start_and_stays_a_shard(tmp_path):
    for started_ms, shard in ((1, None), (2, 3), (3, None)):
        folder = repository.register(str(tmp_path), repository.Group(1, "c", "aa", started_ms, shard), Storage())
    assert repository.read_group(folder, Storage()) == repository.Group(1, "c", "aa", 1, 3)


def write_sample(folder, identity):
    stored = Stored(folder, storage=Storage(recipients=[str(identity.to_public())]))
    stored.archive(3, base=True)
    stored.back_up(4, keep=1)
    stored.archive(12)
    lineage = Lineage()
    for term in (2, 3):
        lineage = lineage.begin("aa", Epoch(f"e{term}", term, 10 + term, 9 + term, at(10 + term), "place", 1000))
        destination = replace(stored.destination, lineage=lineage)
        Timeline(destination, stored.storage, "log").confirm(repository.Progress(12, at(12.5)))
    Timeline(replace(destination, lineage=lineage.fork("0f", Fork(12, at(13)))), stored.storage, "backups")
    Path(stored.folder, repository.PASSED_TEST).write_bytes(encode_checked(repository.PassedTest(2, 12, at(13))))
    found = (path for path in sorted(folder.rglob("*")) if path.is_file())
    return {str(path.relative_to(folder)): base64.b64encode(path.read_bytes()).decode() for path in found}


@pytest.mark.parametrize("version", range(1, repository.FORMAT_VERSION + 1))
def test_an_old_encrypted_repository_is_still_restored(tmp_path, version):
    sample = json.loads((GOLDEN / f"repository-{version}.json").read_text())
    identity = x25519.Identity.from_str(sample["identity of this sample"])
    for name, content in sample["files"].items():
        (tmp_path / "old" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "old" / name).write_bytes(base64.b64decode(content))
    storage = Storage(identities=[identity])
    assert [restore(tmp_path / "old", index, storage=storage)[1] for index in (3, 11, None)] == [3, 11, 12]
    ((_, record),) = repository.scheduled_backups(str(tmp_path / "old" / "shop_aa"), storage)
    assert (record.keys, record.indexes) == (1, {"shop_aa": 4})
    if version >= 2:
        assert repository.progress(str(tmp_path / "old" / "shop_aa"), storage) == repository.Progress(12, at(12.5))
        assert repository.read_group(str(tmp_path / "old" / "shop_aa_0f"), storage).fork_index == 12
    if version == repository.FORMAT_VERSION:
        written = write_sample(tmp_path / "new", identity)
        assert written.keys() == sample["files"].keys()
        assert all(
            written[name] == sample["files"][name]
            for name in written
            if name.endswith(".json") and "/backups/" not in name
        )


def test_the_markers_of_interrupted_work_in_format_2_are_still_read():
    names = ["start-3-1-1700000003000.json", "pruning-12.json"]
    assert (run_starts(names), pruning_index(names)) == ([RunStart(3, 1, 1700000003000)], 12)


def test_any_change_to_a_group_file_is_noticed(tmp_path):
    data = Path(Stored(tmp_path).folder, repository.GROUP).read_bytes()
    for cut in range(len(data)):
        for changed in (data[:cut], data[:cut] + bytes([data[cut] ^ 1]) + data[cut + 1 :]):
            with pytest.raises(RaftKVError, match="is damaged"):
                repository.decode(changed, repository.Group, "group.json")
