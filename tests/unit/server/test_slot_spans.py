"""The requests that would span shards are noticed, in bounded memory and time."""

from random import Random

import pytest

from raftkv import fast
from raftkv.cli.shards.render import spans_text
from raftkv.commands.scripts.runtime import ScriptRuntime
from raftkv.server.analytics import Sampler, merged
from raftkv.server.analytics.slot_spans import CALLS_MAX, FORGET_S, KEYS_MAX, SPANS_MAX, prefix_of
from tests.unit.machine.shard_machines import ShardMachine, words


def found(sampler):
    return [(span.database, span.prefixes, sorted(span.kinds), span.samples) for span in merged(sampler.spans.recent())]


def sampled_machine():
    node, sampler = ShardMachine(), Sampler(0, Random(0))
    node.machine.script_sampler = sampler.spans
    return node, sampler


@pytest.mark.parametrize(
    ("key", "prefix"),
    [
        (b"rq:job:7", b"rq:"),
        (b":1:views", b":1:"),
        (b"user42", b"user"),
        (b"queues", b"queues"),
        (b"7", b""),
        (b"x" * 1000, b"x" * 48),
    ],
)
def test_a_prefix_ends_where_names_begin_to_vary(key, prefix):
    assert prefix_of(key) == prefix


def test_only_requests_in_several_slots_count():
    sampler = Sampler(0, Random(0))
    sampler.offer(2, [*map(words, ["MGET rq:a rq:b", "MGET {t}a {t}b", "GET one", "EVAL x 2 rq:c rq:d", "MGET"])])
    sampler.spans.record_transaction(0, [*map(words, ["SADD queues q", "nonsense", "LPUSH queue:q job"])])
    assert found(sampler) == [(2, (b"rq:",), ["command", "script"], 2), (0, (b"queue:", b"queues"), ["transaction"], 1)]
    sampler.step(FORGET_S)
    assert found(sampler) == []


def test_the_requests_of_a_live_import_do_not_count():
    sampler = Sampler(0, Random(0))
    sampler.offer(3, [words("EXISTS raftkv:import:db:6379 raftkv:import:db:6379:owner")])
    for length in (2, 2 * KEYS_MAX):
        batch = [words(f"SET user{number} x") for number in range(length)]
        sampler.spans.record_transaction(15, [*batch, words("PERSIST raftkv:import:db:6379:owner")])
    sampler.offer(0, [words("MGET raftkv:a raftkv:b")])
    assert found(sampler) == [(0, (b"raftkv:",), ["command"], 1)]


def test_rare_prefixes_make_room_for_others():
    sampler = Sampler(0, Random(0))
    sampler.offer(0, [words("MGET rq:a rq:b")] * 2)
    for database in range(1, 2 * SPANS_MAX):
        sampler.offer(database, [words("MGET a b")])
    assert (len(found(sampler)), found(sampler)[0][1]) == (SPANS_MAX, (b"rq:",))


def test_the_keys_that_a_script_computes_are_noticed():
    node, sampler = sampled_machine()
    node.run("SET other 1", """EVAL "redis.call('INCR', '{q}n') return redis.call('INCR', KEYS[1])" 1 {q}m""")
    assert found(sampler) == []
    assert node.run("""EVAL "return redis.call('INCR', 'rq:job:' .. ARGV[1])" 1 rq:queue 7""") == [1]
    assert found(sampler) == [(0, (b"rq:",), ["script with undeclared keys"], 1)]


def test_scripts_are_followed_within_a_budget():
    node, sampler = sampled_machine()
    node.run(*["""EVAL "for i = 1, 100 do redis.call('INCR', 'n:' .. i) end" 0"""] * 100)
    assert found(sampler)[0][3] == -(-CALLS_MAX // (KEYS_MAX + 1))
    assert node.run("GET n:100") == [b"100"]
    sampler.step(1)
    assert sampler.spans.wants_script
    sampler.enable(False)
    sampler.step(2)
    assert not sampler.spans.wants_script


@pytest.mark.skipif(fast.FORM != "c", reason="needs the C extension")
def test_a_long_script_returns_to_the_fast_path(monkeypatch):
    node, _sampler = sampled_machine()
    dispatch, calls = ScriptRuntime._dispatch, []
    monkeypatch.setattr(ScriptRuntime, "_dispatch", lambda runtime, argv: calls.append(argv) or dispatch(runtime, argv))
    node.run("SET n 0", """EVAL "for i = 1, 500 do redis.call('INCR', 'n') end" 0""")
    assert (len(calls), node.run("GET n")) == (KEYS_MAX, [b"500"])


def test_key_names_cannot_control_the_terminal():
    span = {"database": 0, "prefixes": ["\x1b[2J\n[bold]:"], "kinds": ["command"], "samples": 1}
    text = spans_text({"spanning": [span], "nodes_missing": ["n2"]})
    assert r"'\x1b[2J\n[bold]:'" in text
    assert "traffic of n2 is unknown" in text
