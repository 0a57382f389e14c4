"""This machine together with an aarch64 installation, which the variable ``ARM_PYTHON`` names (``make soak-arm``)."""

from __future__ import annotations

import re
import subprocess
import sys
import zipfile
from functools import partial
from random import Random

import pytest

from chaos.cluster import Cluster
from chaos.run.runner import Plan
from raftkv.cli.main import main
from release import distributions
from tests.integration.chaos.test_chaos_run import results
from tests.integration.conftest import wait_for_version
from tests.repetition import scaled

pytestmark = pytest.mark.soak

START_WITHIN_S = 300
SCRIPT = (
    "return redis.call('RPUSH', KEYS[1], ARGV[1] * 1.1 + 0.3, cjson.encode({ARGV[1] / 7}), cmsgpack.pack(ARGV[1] / 3))"
)
SETUP = [
    "FT.CREATE texts ON HASH PREFIX 1 text: SCHEMA body TEXT price NUMERIC",
    "CMS.INITBYPROB counts 0.01 0.01",
    "TOPK.RESERVE top 5",
    "TDIGEST.CREATE quantiles",
    "TS.CREATE samples",
    "TS.CREATE deviations",
    "TS.CREATERULE samples deviations AGGREGATION std.s 10",
    "JSON.SET document $ [1.5]",
]
QUERIES = [
    "FT.SEARCH texts running WITHSCORES",
    "GEOSEARCH places FROMLONLAT 0 0 BYRADIUS 9000 km ASC WITHDIST WITHCOORD",
    "PFCOUNT visitors",
    "TDIGEST.QUANTILE quantiles 0.1 0.5 0.99",
    "TS.RANGE deviations - +",
    "VSIM vectors VALUES 3 1 2 3 WITHSCORES TRUTH",
]


@pytest.fixture
def arm_raftkv(arm_python):
    """The command that runs raftkv on ARM. A node would otherwise inherit the path of this machine's libraries."""
    return ["env", "PYTHONPATH=", arm_python, "-P", "-m", "raftkv"]


def runs_on_arm(cluster, node):
    with cluster.connect(node) as connection:
        return "aarch64" in str(connection.request("INFO", "server"))


def write_every_type(connection, numbers):
    """Store what depends on floating-point arithmetic, on hash functions or on the sign of a byte."""
    for number in numbers:
        rng, word = Random(number), f"é{number}"
        x, y, z = (rng.uniform(-80, 80) for _ in range(3))
        for line in (
            f"INCRBYFLOAT sum {x}",
            f"SET {word} {y} PX 100000000",
            f"SADD set {word} {number}",
            f"HSET text:{number} body runs-{word}-{rng.choice(['running', 'runner', 'ran'])} price {x}",
            f"ZINCRBY scores {x} é{number % 7}",
            f"ZUNIONSTORE weighted 2 scores weighted WEIGHTS {y} 0.3",
            f"GEOADD places {x} {y} {word}",
            f"XADD stream * {word} {x}",
            f"PFADD visitors {word}",
            f"BF.ADD bloom {word}",
            f"CF.ADD cuckoo {word}",
            f"CMS.INCRBY counts {word} {number}",
            f"TOPK.ADD top é{number % 9}",
            f"TDIGEST.ADD quantiles {x} {y} {z}",
            f"TS.ADD samples {number} {x}",
            f"JSON.NUMINCRBY document $[0] {x}",
            f"VADD vectors VALUES 3 {x} {y} {z} {word}",
        ):
            connection.request(*line.split())
        connection.request("EVAL", SCRIPT, "1", "computed", str(x))


def contents(cluster):
    with cluster.connect(0, timeout_s=60) as connection:
        return cluster.wait_converged(), [connection.request(*query.split()) for query in QUERIES]


@pytest.mark.parametrize("from_arm", [False, True], ids=["to ARM", "from ARM"])
def test_a_data_directory_has_the_same_contents_on_the_other_architecture(make_cluster, arm_raftkv, from_arm):
    cluster = make_cluster(1, start=False)

    def start(on_arm):
        cluster.programs = {0: arm_raftkv} if on_arm else {}
        cluster.start(0)
        cluster.wait_ready(START_WITHIN_S)
        wait_for_version(cluster)
        assert runs_on_arm(cluster, 0) == on_arm

    start(from_arm)
    with cluster.connect(0, timeout_s=60) as connection:
        for line in SETUP:
            connection.request(*line.split())
        write_every_type(connection, range(1, 60))
        connection.request("SAVE")
        write_every_type(connection, range(60, 120))
    status, written = cluster.status(0), contents(cluster)
    assert 0 < int(status["snapshot_index"]) < int(status["applied_index"]) - 1000, "a snapshot, and a log after it"
    cluster.kill(0)

    start(not from_arm)
    assert contents(cluster) == written


def test_a_chaos_run_with_scripts_and_one_arm_member_is_valid(arm_raftkv, tmp_path, monkeypatch, capsys):
    class Mixed(Cluster):
        def start_all(self):
            is_new, self.programs[0] = not self.programs, arm_raftkv
            self.env |= {"RAFTKV_ELECTION_TIMEOUT_MS": "2000", "RAFTKV_HEARTBEAT_MS": "200"}
            self.extra_env[0] = {"RAFTKV_LEADER_PRIORITY": "1"}  # so it leads whenever no fault prevents that
            super().start_all()
            if is_new:
                self.wait_ready(START_WITHIN_S)
                assert [runs_on_arm(self, node) for node in self.running] == [True, False, False]

    monkeypatch.setattr("chaos.run.targets.Cluster", Mixed)
    # At full speed, the other two members would commit faster than the emulated one can ever apply.
    monkeypatch.setattr("chaos.run.start.Plan", partial(Plan, pause_s=0.3))
    monkeypatch.chdir(tmp_path)
    options = "-w txn,append,expiry -n transfer,partition-leader,kill-leader,snapshots --features hooks --concurrency 6"
    monkeypatch.setattr(sys, "argv", ["raftkv", "chaos", "run", *options.split(), "--time", str(scaled(90))])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 0, capsys.readouterr().out
    _, found = results(tmp_path / "runs")
    assert {role for _, role, _ in found["roles"]["n1"]} >= {"leader", "follower"}


def test_generated_commands_have_the_same_results_on_arm(arm_python):
    options = ["--mode", "process", "--python", arm_python, "--commands", str(scaled(20_000))]
    done = subprocess.run(
        [sys.executable, "-m", "raftkv", "fuzz", *options], capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_the_cross_compiled_wheel_is_for_manylinux_and_loads_its_extension(arm_python, tmp_path):
    distributions.main(tmp_path / "dist", arm_python)
    [wheel] = (tmp_path / "dist").glob("*_aarch64.whl")
    assert re.search(r"manylinux_2_\d+_aarch64", wheel.name)
    with zipfile.ZipFile(wheel) as files:
        files.extractall(tmp_path)
    check = "from raftkv.scripting.native import EXTENSION; print(EXTENSION.__file__)"
    assert subprocess.check_output([arm_python, "-c", check], cwd=tmp_path, text=True).startswith(str(tmp_path))
