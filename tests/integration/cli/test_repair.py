"""Corrupt logs with real processes: a member that lost data is readmitted, and no acknowledged write is lost."""

from __future__ import annotations

import json
import subprocess
import urllib.error
import urllib.request
from pathlib import Path
from shutil import rmtree
from typing import Any

from persistence.records import Record
from persistence.segment import DATA_START, SegmentHeader, decode_segment_header, segment_number, walk
from persistence.wal import Log, LogOptions
from tests.forks import FORKS
from tests.integration.load_checks import check_load

CORRUPTED_BYTES = 3
"""The number of bytes corrupted at the end of a record."""
CLIENTS = 6
"""The load only has to keep writes in flight during a repair. More clients would take the CPU from the nodes."""


def header_of(path: Path) -> SegmentHeader:
    return decode_segment_header(path.read_bytes()[:DATA_START], str(path), segment_number(path.name) or 0)


def damage_log(cluster: Any, place: int, share: float = 0.5) -> tuple[Path, int]:
    """Corrupt a record that is provably durable, at fraction ``share`` of the log. Return its file and offset."""
    found: list[tuple[Path, Record]] = []
    for path in sorted(cluster.members[place].data.glob("log/*.wal")):  # a first one may be short: see Writer.write
        records = list(walk(memoryview(path.read_bytes()), header_of(path).marker))
        found += [(path, record) for record in records if record.stored_bytes > CORRUPTED_BYTES]
    path, last = found[-1]
    provably_durable = [item for item in found if item[0] != path or item[1].offset < last.round_start]
    path, record = provably_durable[int(share * len(provably_durable))]
    with path.open("r+b") as file:
        file.seek(record.end - CORRUPTED_BYTES)
        bits = file.read(CORRUPTED_BYTES)
        file.seek(record.end - CORRUPTED_BYTES)
        file.write(bytes(bit ^ 0x55 for bit in bits))
    return path, record.offset


def write_in_rounds(cluster: Any, count: int) -> None:
    """Write ``count`` keys, waiting for all nodes after each, so that every write has its own sync round everywhere."""
    with cluster.connect(cluster.leader()) as connection:
        for number in range(count):
            connection.request("SET", f"k{number}", number)
            cluster.wait_converged()


def is_voter_again(cluster: Any, place: int) -> bool:
    status = cluster.status(place)
    return status is not None and status["voter"] == "1" and not status["repairing"]


def why_not_ready(cluster: Any, place: int) -> str:
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{cluster.http_ports[place]}/ready", timeout=5).close()
    except urllib.error.HTTPError as error:
        return str(json.load(error).get("reason", ""))
    except OSError:
        return ""
    return "ready"


def repair(cluster: Any, place: int, *args: str) -> subprocess.CompletedProcess[str]:
    return FORKS.run("repair", str(cluster.members[place].data), *args, timeout=60)


def disk_of(member: Any) -> str:
    return str(json.loads((member.data / "identity").read_text())["disk_id"])


def test_a_damaged_member_is_readmitted_automatically(cluster, load_on, wait_until):
    load = load_on(cluster, clients=CLIENTS)
    victim = cluster.leader()
    member = cluster.members[victim]
    before = disk_of(member)
    cluster.kill(victim)
    path, offset = damage_log(cluster, victim)
    load.wait_acknowledged(100)
    cluster.start(victim)
    wait_until(lambda: is_voter_again(cluster, victim), "it votes again")
    load.wait_acknowledged(100)
    check_load(cluster, load)
    after = disk_of(member)
    assert after != before
    aside = member.data / "damaged-1"
    report = json.loads((aside / "report.json").read_text())
    assert (report["damage"][0]["file"], report["damage"][0]["offset"]) == (str(path), offset)
    assert sorted(report["addresses"]) == sorted({"n1", "n2", "n3"} - {member.node_id})
    assert json.loads((aside / "identity").read_text())["disk_id"] == before
    assert (aside / "log" / path.name).exists()
    assert "former_disk" in cluster.log(victim, 200)
    assert_former_disk_rejected(cluster, victim, aside, wait_until)


def assert_former_disk_rejected(cluster: Any, victim: int, aside: Path, wait_until: Any) -> None:
    """Check that peers reject the old disk if an operator puts the damaged directory back.

    The directory is tried first without a log, then with an empty log in place of the corrupt one.
    """
    cluster.kill(victim)
    data = cluster.members[victim].data
    data.rename(data.with_name("good"))
    (data.with_name("good") / aside.name).rename(data)
    rmtree(data / "log")
    cluster.start(victim)
    wait_until(lambda: cluster.log(victim, 50).count("foreign disk") > 1, "the others refuse it")
    assert not is_voter_again(cluster, victim)
    cluster.kill(victim)
    identity = (data / "damaged-1" / "identity").read_text()
    (data / "identity").write_text(identity)
    rmtree(data / "log")
    Log.open(str(data / "log"), LogOptions(salt=int(json.loads(identity)["log_id"], 16))).close()
    cluster.start(victim)
    wait_until(lambda: "was removed from the cluster" in (cluster.status(victim) or {}).get("halted", ""), "it halts")


def test_a_member_with_a_missing_or_stale_log_is_readmitted_automatically(cluster, load_on, wait_until):
    """The log and snapshot file systems disappear and later return. The node must not pass for the voter that
    it was.
    """
    load = load_on(cluster, clients=CLIENTS)
    load.wait_acknowledged(100)
    victim = cluster.follower()
    member = cluster.members[victim]
    before = disk_of(member)
    cluster.kill(victim)
    elsewhere = member.data.with_name("elsewhere")
    elsewhere.mkdir()
    for name in ("log", "snapshots"):
        (member.data / name).rename(elsewhere / name)
    cluster.start(victim)
    wait_until(lambda: is_voter_again(cluster, victim), "it votes again")
    second = disk_of(member)
    assert "this node's log is missing" in cluster.log(victim, 200)
    load.wait_acknowledged(100)
    cluster.kill(victim)
    for name in ("log", "snapshots"):
        rmtree(member.data / name, ignore_errors=True)
        (elsewhere / name).rename(member.data / name)
    cluster.start(victim)
    wait_until(lambda: is_voter_again(cluster, victim), "it votes once more")
    assert len({before, second, disk_of(member)}) == 3
    assert "the log does not belong to this disk" in cluster.log(victim, 200)
    load.wait_acknowledged(100)
    check_load(cluster, load)


def test_a_node_with_manual_repair_says_what_to_do(make_cluster, load_on, wait_until):
    cluster = make_cluster(repair="manual")
    load = load_on(cluster, clients=CLIENTS)
    victim = cluster.follower()
    assert "in use by process" in repair(cluster, victim, "--yes").stderr
    cluster.kill(victim)
    refused = repair(cluster, victim, "--yes")
    assert (refused.returncode, "nothing that" in refused.stderr) == (2, True)
    path, offset = damage_log(cluster, victim)
    cluster.start(victim)
    process = cluster.processes[victim]
    assert process.wait(20) == 2
    cluster.processes[victim] = None
    output = cluster.log(victim)
    assert f"{path} is damaged at offset {offset}" in output
    assert f"raftkv repair {cluster.members[victim].data}" in output

    dry_run = repair(cluster, victim)
    assert dry_run.returncode == 1
    assert f"{offset:,}" in dry_run.stdout
    assert "Nothing was changed" in dry_run.stderr
    assert not list(cluster.members[victim].data.glob("damaged-*"))
    done = repair(cluster, victim, "--yes", "--json")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["aside"] == str(cluster.members[victim].data / "damaged-1")
    cluster.start(victim)
    wait_until(lambda: is_voter_again(cluster, victim), "it votes again")
    check_load(cluster, load)


def test_two_of_three_nodes_damaged_at_once_are_not_readmitted(cluster, wait_until):
    write_in_rounds(cluster, 10)
    leader = cluster.leader()
    victims = [place for place in range(3) if place != leader]
    cluster.kill(*victims)
    for place in victims:
        damage_log(cluster, place)
        cluster.start(place)
    for place in victims:
        wait_until(lambda place=place: "a majority of the other voters" in why_not_ready(cluster, place), "it says so")
        assert cluster.status(place)["repairing"].startswith("repairing: the data of disk")
        with cluster.connect(place) as client:
            assert client.call(b"READ", b"LOCAL") == "OK"
            assert str(client.call(b"GET", b"key")).startswith("CLUSTERDOWN repairing: the data of disk")
    wait_until(lambda: cluster.status(leader)["role"] != "leader", "the leader without a quorum steps down")
    assert {cluster.status(place)["voter"] for place in victims} == {"0"}


def test_a_damaged_single_node_says_how_to_recover(make_cluster):
    cluster = make_cluster(nodes=1)
    write_in_rounds(cluster, 10)
    cluster.kill(0)
    path, offset = damage_log(cluster, 0)
    for _ in range(2):  # twice, to show that the first start changed nothing
        cluster.start(0)
        assert cluster.processes[0].wait(20) == 2
        assert f"{path} is damaged at offset {offset}" in cluster.log(0)
        assert "Restore a backup" in cluster.log(0)
        assert "raftkv: ERR" not in cluster.log(0)
    refused = repair(cluster, 0, "--yes")
    assert (refused.returncode, "is the only voter" in refused.stderr) == (2, True)
    cluster.processes[0] = None


def test_damage_found_at_runtime_halts_the_node_and_the_next_start_repairs_it(cluster, wait_until):
    """Only a member that was down requests entries old enough to be read from disk."""
    leader = cluster.leader()
    away = next(place for place in range(3) if place != leader)
    cluster.kill(away)
    with cluster.connect(leader) as connection:
        for number in range(24):
            connection.request("SET", f"big{number}", bytes([number]) * (1 << 20))
    path, offset = damage_log(cluster, leader, share=0.4)
    cluster.start(away)
    wait_until(lambda: (cluster.status(leader) or {}).get("halted"), "the leader stops")
    assert f"{path} is damaged at offset {offset}" in cluster.status(leader)["halted"]
    cluster.kill(leader)
    cluster.leader()
    cluster.start(leader)
    wait_until(lambda: is_voter_again(cluster, leader), "it votes again")
    cluster.wait_ready()
    cluster.wait_converged()
    with cluster.connect(leader) as connection:
        assert connection.request("GET", "big11") == bytes([11]) * (1 << 20)
