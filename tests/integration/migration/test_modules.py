"""Imports of the data of Redis's modules into real clusters. The answers are compared with the source's."""

from __future__ import annotations

import itertools
import json
import struct
from random import Random

import pytest

from tests.differential import module_data
from tests.differential.module_data import answers, closing_commands, redis_stack, runner
from tests.differential.oracles import REDIS_8, REDIS_STACK
from tests.differential.test_import import running
from tests.forks import FORKS
from tests.integration.migration import test_live_migration as live
from tests.integration.migration.test_live_migration import address, caught_up, in_background

pytestmark = pytest.mark.integration
follow = live.follow


def port_of(client):
    return client.connection_pool.connection_kwargs["port"]


def do(run, lines):
    for line in lines:
        run(*line.split())


def imported(*words):
    done = FORKS.run("import", *map(str, words), "--json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


@pytest.fixture(params=[1, 2], ids=["unsharded", "sharded"])
def target(request, make_sharded):
    """A cluster, the node to import through, and a function that runs commands."""
    cluster = make_sharded(request.param, proxy=True, fsync="no")
    return cluster, cluster[0], runner(cluster.proxy_ports[0][0])


def test_the_sample_file_can_be_imported_twice(target):
    _, node, ours = target
    confirmed = json.loads((module_data.SAMPLES / "redis-stack-7.4.json").read_text())
    for _ in range(2):
        report = imported(module_data.SAMPLES / "redis-stack-7.4.rdb", "--to", node.addresses[0])
        assert (report["indexes"], report["skipped"]) == (2, {})
    found = answers(ours)
    assert found == {key: confirmed[f"saved {key}"] for key in found}


@REDIS_STACK.required
def test_an_aof_folder(target):
    _, node, ours = target
    commands = module_data.commands()
    with redis_stack(appendonly="yes") as (client, folder):
        theirs = runner(port_of(client))
        do(theirs, commands[:-35])
        client.bgrewriteaof()
        live.wait_until(lambda: client.info("persistence")["aof_rewrites"] and not rewriting(client), "the rewrite", 30)
        do(theirs, [*commands[-35:], *closing_commands(), "PING"])
        report = imported(folder / "appendonlydir", "--to", node.addresses[0])
        assert (report["skipped"], report["failed"]) == ({}, 0)
        assert answers(ours) == answers(theirs)


def rewriting(client):
    return client.info("persistence")["aof_rewrite_in_progress"]


@REDIS_STACK.required
def test_following_while_writes_go_on(target, follow):
    cluster, node, ours = target
    commands, numbers = module_data.commands(), itertools.count()
    with redis_stack() as (client, _):
        theirs = runner(port_of(client))

        def write():
            number = next(numbers)
            do(theirs, [f"TS.ADD {{now}} * {number} ON_DUPLICATE sum", "TS.INCRBY counter 2", f"BF.ADD seen {number}"])
            do(theirs, [f"TS.MADD {{now}} {number} 1 second {number} 1", f"HSET live:{number % 50} n {number}"])

        do(theirs, [*commands[:-35], "TS.CREATE {now} DUPLICATE_POLICY sum", "TS.CREATE {now}max", "TS.CREATE second"])
        do(theirs, ["TS.ADD {now} * 0", "TS.CREATERULE {now} {now}max AGGREGATION count 20", "TS.ADD {now} * 0"])
        with in_background(write):
            following = follow(node, f"redis://{address(client)}")
            caught_up(client, cluster)
            do(theirs, ["FT.CREATE live PREFIX 1 live: SCHEMA n NUMERIC", *commands[-35:], *closing_commands()])
            caught_up(client, cluster)
        caught_up(client, cluster)
        assert answers(ours) == answers(theirs)
        for line in ("TS.RANGE {now} - +", "TS.RANGE {now}max - +", "TS.RANGE second - +", "BF.INFO seen ITEMS"):
            assert ours(*line.split()) == theirs(*line.split()), line
        assert ours("TS.GET", "counter")[1] == theirs("TS.GET", "counter")[1]
        assert ours("FT.SEARCH", "live", "*", "LIMIT", 0, 0) == theirs("FT.SEARCH", "live", "*", "LIMIT", 0, 0)
        ended = following.end()
        assert (ended["complete"], ended["skipped"], ended["copies"]) == (True, {}, 1)


@REDIS_STACK.required
def test_restore_takes_the_payloads_of_redis(shared_cluster):
    ours = runner(shared_cluster.ports[shared_cluster.leader()])
    with redis_stack() as (client, _):
        theirs = runner(port_of(client))
        do(theirs, module_data.commands())
        keys = ["wild", "plain", "empty", "emptied"]
        for key in keys:
            ours("RESTORE", key, 0, theirs("DUMP", key), "REPLACE")
        assert module_data.series_answers(ours, keys) == module_data.series_answers(theirs, keys)


@REDIS_8.required
def test_following_vector_sets(target, follow, tmp_path):
    cluster, node, ours = target
    rng, kinds = Random(0), ("NOQUANT", "Q8", "BIN")
    with running(tmp_path, REDIS_8.binary, repl_diskless_sync_delay="0") as client:
        theirs = runner(port_of(client))

        def write():
            kind, name = rng.choice(kinds), rng.randrange(30)
            theirs("VREM", kind, name)  # Redis does not propagate updates
            vector = struct.pack("<9f", *(rng.uniform(-3, 3) for _ in range(9)))
            extra = rng.choice([(), ("CAS",), ("EF", 50), ("SETATTR", f'{{"n":{name}}}')])
            theirs("VADD", kind, "FP32", vector, name, kind, "M", 5, *extra)
            theirs(*rng.choice([("VREM", kind, name + 20), ("VSETATTR", kind, name + 1, rng.choice(["", "{}"]))]))

        for _ in range(100):
            write()
        with in_background(write):
            following = follow(node, f"redis://{address(client)}")
            caught_up(client, cluster)
            caught_up(client, cluster)
        caught_up(client, cluster)
        for kind in kinds:
            names = theirs("VRANGE", kind, "-", "+")
            assert (ours("VRANGE", kind, "-", "+"), ours("VINFO", kind)[:6]) == (names, theirs("VINFO", kind)[:6])
            for name in names:
                assert ours("VGETATTR", kind, name) == theirs("VGETATTR", kind, name)
                found, expected = ([*map(float, run("VEMB", kind, name))] for run in (ours, theirs))
                assert found == pytest.approx(expected, rel=1e-5)
        ended = following.end()
        assert (ended["complete"], "does not replicate a VADD" in ended["text"]) == (True, True)


@REDIS_STACK.required
def test_large_values_go_in_and_filters_come_back_out(make_sharded, tmp_path):
    cluster = make_sharded(2, proxy=True, fsync="no")
    ours, node = runner(cluster.proxy_ports[0][0]), cluster[0].addresses[0]
    questions = ["BF.MEXISTS bloom 1 2 3", "CF.MEXISTS cuckoo 1 2 3", "TOPK.LIST top WITHCOUNT"]
    series = ["TS.RANGE {long} - + AGGREGATION sum 1000", "TS.GET {long}sum LATEST"]
    with redis_stack() as (client, _):
        theirs = runner(port_of(client))
        do(
            theirs,
            ["BF.RESERVE bloom 0.001 2000000", "BF.MADD bloom 1 3", "CF.RESERVE cuckoo 3000000", "CF.ADD cuckoo 2"],
        )
        do(theirs, ["TOPK.RESERVE top 2", "TOPK.ADD top a b a", "TS.CREATE {long}", "TS.CREATE {long}sum"])
        theirs("TS.CREATERULE", "{long}", "{long}sum", "AGGREGATION", "sum", 50_000)
        theirs("EVAL", "for n = 1, 140000 do redis.call('TS.ADD', KEYS[1], n, n % 7) end", 1, "{long}")
        expected = [theirs(*line.split()) for line in questions + series]
        imported(f"redis://{address(client)}", "--to", node)
        assert [ours(*line.split()) for line in questions + series] == expected

        assert FORKS.run("export", str(tmp_path / "out.rdb"), "--from", node).returncode == 0
        ours("FLUSHALL")
        imported(tmp_path / "out.rdb", "--to", node)
        assert [ours(*line.split()) for line in questions + series] == expected

        theirs("FLUSHALL")
        done = FORKS.run("export", f"redis://{address(client)}", "--from", node)
        assert (done.returncode, done.stderr.count("LEFT OUT"), "2 x time series" in done.stderr) == (1, 1, True)
        assert [theirs(*line.split()) for line in questions] == expected[: len(questions)]
