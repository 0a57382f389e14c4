"""Backs up real clusters under write load, and restores the backups as new clusters.

Each writer writes its keys in order and waits for each acknowledgement. The state at any entry therefore holds a prefix
of each writer's keys, including all those acknowledged before that entry.
"""

from __future__ import annotations

import json
import shutil
import threading
import time
from itertools import cycle
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner

from raftkv.admin.connection import ReplyError
from raftkv.admin.endpoint import Endpoint
from raftkv.backups.remote import RemoteSnapshot
from raftkv.cli.app import app
from raftkv.offline.points import RestoreTarget, from_archive

WRITERS = 3


class Writers:
    """Threads that set ``w<i>:<n>`` to n for n = 1, 2, ... and count what was acknowledged."""

    def __init__(self, cluster: Any, place: int) -> None:
        self.acknowledged = [0] * WRITERS
        self._stopped = threading.Event()
        self._connections = [cluster.connect(place) for _ in range(WRITERS)]
        self._threads = [threading.Thread(target=self._write, args=(number,)) for number in range(WRITERS)]
        for thread in self._threads:
            thread.start()

    def _write(self, number: int) -> None:
        connection = self._connections[number]
        try:
            while not self._stopped.is_set():
                value = self.acknowledged[number] + 1
                if connection.request("SET", f"w{number}:{value}", value) != "OK":
                    return
                self.acknowledged[number] = value
        except (OSError, ReplyError):
            return

    def stop(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        for connection in self._connections:
            connection.close()


def run(*args: object, code: int = 0) -> Any:
    """Run ``raftkv`` with the given arguments in this process, and check its exit code."""
    done = CliRunner().invoke(app, [*map(str, args)])
    assert done.exit_code == code, (done.output, done.exception)
    return done


def as_json(*args: object) -> dict[str, Any]:
    found: dict[str, Any] = json.loads(run(*args, "--json").stdout)
    return found


def address_flags(cluster: Any, place: int) -> list[object]:
    host, port = cluster.members[place].client
    return ["--host", host, "--port", port]


def assert_prefixes(cluster: Any, place: int, least: list[int], most: list[int]) -> None:
    """Check that each writer's keys form a prefix whose length lies between ``least`` and ``most``."""
    with cluster.connect(place) as connection:
        for number, (low, high) in enumerate(zip(least, most, strict=True)):
            names = [f"w{number}:{value}" for value in range(1, high + 2)]
            found = connection.request("MGET", *names)
            present = [value for value in found if value is not None]
            assert [int(value) for value in present] == list(range(1, len(present) + 1)), "a hole, or a wrong value"
            assert found[: len(present)] == present, "not a prefix"
            assert low <= len(present) <= high + 1


def empty_cluster(make_cluster: Any, nodes: int) -> Any:
    """Return a stopped cluster without data directories, to restore into."""
    cluster = make_cluster(nodes=nodes, wait=False)
    cluster.kill(*range(nodes))
    for member in cluster.members:
        shutil.rmtree(member.data, ignore_errors=True)
    return cluster


@pytest.fixture
def backed_up(shared_cluster: Any, tmp_path: Path) -> Any:
    """Back up a follower under load. Return (cluster, file, backup info, writes acknowledged before and after)."""
    cluster = shared_cluster
    writers = Writers(cluster, cluster.leader())
    cluster.wait_until(lambda: min(writers.acknowledged) > 50, "writes")
    before = list(writers.acknowledged)
    file = tmp_path / "b.backup"
    reported = as_json("backup", *address_flags(cluster, cluster.follower()), "-o", file)
    after = list(writers.acknowledged)
    cluster.wait_until(lambda: min(writers.acknowledged) > max(after) + 20, "writes that go on")
    writers.stop()
    return cluster, file, reported, before, after


def test_a_backup_of_a_follower_under_load_becomes_a_cluster(backed_up, make_cluster):
    cluster, file, reported, before, after = backed_up
    assert as_json("backup", "verify", file)["index"] == reported["index"]
    new = empty_cluster(make_cluster, 1)
    restored = as_json("restore", file, "--data", new.members[0].data, "--id", "n1")
    old_id = cluster.status(0)["cluster"]
    assert restored["from_cluster"] == old_id != restored["cluster_id"]
    assert (restored["index"], restored["keys"]) == (reported["index"], reported["keys"])
    assert "belongs to cluster" in run("server", "--id", "n1", "--data", new.members[0].data, code=2).stderr, (
        "its default id"
    )
    new.extra_args[0] = ["--cluster-id", restored["cluster_id"]]
    new.start_all()
    new.wait_ready()
    assert digest_of(new) == restored["digest"]
    assert_prefixes(new, 0, before, after)
    with new.connect(0) as connection:
        assert connection.request("INCR", "counter") == 1
    new.kill(0)
    new.start_all()
    new.wait_ready()
    assert_prefixes(new, 0, before, after)
    with new.connect(0) as connection:
        assert connection.request("GET", "counter") == b"1"


def test_three_nodes_restored_from_the_same_backup_form_one_cluster(backed_up, make_cluster):
    _, file, reported, before, after = backed_up
    new = empty_cluster(make_cluster, 3)
    peers = ",".join(f"{member.node_id}=127.0.0.1:{member.peer_port}" for member in new.members)
    words = ["--peers", peers, "--cluster-id", "again"]
    restored = [
        as_json("restore", file, "--data", member.data, "--id", member.node_id, *words) for member in new.members
    ]
    assert len({item["digest"] for item in restored}) == 1
    (cluster_id,) = {item["cluster_id"] for item in restored}
    assert cluster_id.startswith("again.")
    names = [{path.name: path.read_bytes() for path in (member.data / "snapshots").iterdir()} for member in new.members]
    assert names[0] == names[1] == names[2], "the same snapshot, byte for byte"
    for place in range(3):
        new.extra_args[place] = ["--cluster-id", cluster_id]
    new.start_all()
    new.wait_ready()
    assert_prefixes(new, new.follower(), before, after)
    with new.connect(new.follower()) as connection:
        assert connection.request("SET", "after", "1") == "OK"
    new.wait_converged()
    assert int(new.status(0)["applied_index"]) > reported["index"]


def digest_of(cluster: Any) -> str:
    with cluster.connect(0) as connection:
        found: str = dict(pairs(connection.request("RAFT.STATUS", "digest")))["digest"]
    return found


# ------------------------------------------------------------------ archive and point in time
def archive_fields(cluster: Any) -> dict[str, str]:
    with cluster.connect(0) as connection:
        rows = connection.request("INFO", "persistence").decode().splitlines()
    return dict(row.split(":", 1) for row in rows if row.startswith("archive_"))


def write(cluster: Any, low: int, high: int) -> None:
    """Write the keys ``n:<low>`` up to ``n:<high - 1>``, one log entry each."""
    with cluster.connect(0) as connection:
        for number in range(low, high):
            assert connection.request("SET", f"n:{number}", number) == "OK"


def restart_after_kill(cluster: Any) -> None:
    cluster.kill(0)
    cluster.start(0)
    cluster.wait_ready()


def test_an_archive_restores_to_any_index_or_time_across_kills(make_cluster, tmp_path):
    archive = tmp_path / "archive"
    cluster = make_cluster(
        nodes=1, archive_dir=archive, archive_file_s=1, archive_file_bytes="4kb", segment_bytes="1mb"
    )
    write(cluster, 0, 60)
    restart_after_kill(cluster)
    write(cluster, 60, 100)
    with cluster.connect(0) as connection:
        connection.request("RAFT.SNAPSHOT")
        at = dict(pairs(connection.request("RAFT.STATUS", "applied_index", "digest")))
        seconds, micros = map(int, connection.request("TIME"))
    moment = seconds + micros / 1e6
    cluster.wait_until(lambda: time.time() > moment + 0.005, "a clock that has gone on")
    write(cluster, 100, 140)
    restart_after_kill(cluster)
    write(cluster, 140, 160)
    last = int(cluster.status(0)["applied_index"])
    cluster.wait_until(lambda: int(archive_fields(cluster)["archive_index"]) >= last, "an archive that is up to date")
    reported = archive_fields(cluster)
    assert (
        reported["archive_enabled"],
        reported["archive_status"],
        reported["archive_gaps"],
        reported["archive_run"],
    ) == (
        "1",
        "ok",
        "0",
        "1",
    )
    # A base backup is a separate job, which may run after the last entries are written.
    cluster.wait_until(lambda: int(archive_fields(cluster)["archive_base_index"]) > 0, "a base in the archive")
    cluster.stop(0)

    assert as_json("archive", "verify", archive) == []
    (run_of_all,) = as_json("archive", "ls", archive)
    assert run_of_all["first"] == 1
    assert run_of_all["last"] >= last
    restored = as_json("restore", archive, "--data", tmp_path / "by-index", "--to-index", at["applied_index"])
    assert restored["digest"] == at["digest"]
    by_time = from_archive(str(archive), RestoreTarget(stamp_ms=round(moment * 1000)))
    assert names_in(by_time) == set(range(100))
    assert names_in(from_archive(str(archive))) == set(range(160))
    assert "is not in" in run("restore", archive, "--data", tmp_path / "no", "--to-index", 10**6, code=2).stderr

    new = empty_cluster(make_cluster, 1)
    shutil.copytree(tmp_path / "by-index", new.members[0].data)
    new.extra_args[0] = ["--cluster-id", restored["cluster_id"], "--archive-dir", str(archive)]
    new.start_all()
    new.wait_ready()
    assert digest_of(new) == at["digest"]
    reported = new.wait_until(
        lambda: (item := archive_fields(new))["archive_error"] and item, "a refusal to mix archives"
    )
    assert "use a separate archive" in reported["archive_error"]
    with new.connect(0) as connection:
        assert connection.request("SET", "goes", "on") == "OK"


def names_in(point: Any) -> set[int]:
    names = point.machine.keyspace[0].keys()
    return {int(name.removeprefix(b"n:")) for name in names if name.startswith(b"n:")}


def pairs(reply: Any) -> Any:
    texts = [item.decode() if isinstance(item, bytes) else item for item in reply]
    return zip(texts[::2], texts[1::2], strict=True)


def test_members_that_were_not_restored_found_no_empty_cluster(backed_up, make_cluster, wait_until):
    new = empty_cluster(make_cluster, 3)
    peers = ",".join(f"{member.node_id}=127.0.0.1:{member.peer_port}" for member in new.members)
    words = ["--data", new.members[0].data, "--id", "n1", "--peers", peers, "--cluster-id", "again"]
    restored = as_json("restore", backed_up[1], *words)
    for node in range(3):
        new.extra_args[node] = ["--cluster-id", restored["cluster_id"]]
    new.start(1)
    new.start(2)
    wait_until(lambda: "start n1." in (new.status(1) or {}).get("bootstrapping", ""), "they wait for n1")
    new.start(0)
    assert new.leader() == 0
    new.wait_converged()


def test_a_backup_works_through_a_load_balancer(cluster):
    nodes = cycle(Endpoint(*member.client) for member in cluster.members)
    balancer = SimpleNamespace(connect=lambda timeout_s: next(nodes).connect(timeout_s))
    with RemoteSnapshot(balancer, stale=False) as remote:
        assert remote.read(0, 16)
