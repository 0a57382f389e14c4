"""Compares the probabilistic types with Redis Stack 7.4, including their bytes in DUMP payloads and SCANDUMP chunks.

The generators leave out what Redis 8 has changed since, and the differences that docs/reference/data-types.md lists.
"""

from __future__ import annotations

from contextlib import closing
from random import Random

import pytest

from tests.differential.harness import Subject, redis_server
from tests.differential.oracles import REDIS_STACK
from tests.differential.resp import Connection
from tests.repetition import scaled, soak_after
from tests.unit.commands.json_nodes import to_argv
from tests.unit.commands.probabilistic_cases import SESSIONS, replay

pytestmark = REDIS_STACK.required
every_seed = pytest.mark.parametrize("seed", soak_after(4, range(scaled(40))))


@pytest.fixture(scope="module")
def port(tmp_path_factory):
    with redis_server(tmp_path_factory.mktemp("stack"), REDIS_STACK) as number:
        yield number


class Pair:
    """Runs each command on both servers, and compares the replies."""

    def __init__(self, connection, proto):
        connection.request([[b"FLUSHALL"], [b"HELLO", b"%d" % proto]])
        self._connection, self.subject = connection, Subject(proto)

    def theirs(self, *words):
        return self._connection.request([to_argv(words)])[0]

    def ours(self, *words):
        return self.subject.run(to_argv(words))

    def __call__(self, *words):
        expected, found = self.theirs(*words), self.ours(*words)
        assert found == expected, words
        return found[1]

    def swap(self, key):
        """Give each server the other's value."""
        ours, theirs = self.ours("DUMP", key)[1], self.theirs("DUMP", key)[1]
        assert self.ours("RESTORE", key, 0, theirs, "REPLACE") == ("simple", "OK")
        assert self.theirs("RESTORE", key, 0, ours, "REPLACE") == ("simple", "OK")
        self.subject.check()

    def copy_in_chunks(self, prefix, key, target):
        """Copy a filter, whose chunks must be the same on both servers."""
        iterator = 0
        while (reply := self(f"{prefix}.SCANDUMP", key, iterator))[0][1]:
            (_, iterator), (_, chunk) = reply
            assert self(f"{prefix}.LOADCHUNK", target, iterator, chunk) == "OK"


@pytest.fixture
def pair(port, seed):
    with closing(Connection(port)) as connection:
        yield Pair(connection, 2 + seed % 2)


def items(rng, universe=300):
    numbers = [rng.randrange(universe) for _ in range(rng.randint(1, 8))]
    return [b"\xff%d" % number * (number % 7) for number in numbers]


@pytest.mark.parametrize("name", SESSIONS)
def test_the_sessions_of_the_unit_tests(port, name):
    with closing(Connection(port)) as connection:
        pair = Pair(connection, 3)
        assert replay(SESSIONS[name], lambda argv: pair.theirs(*argv)) == SESSIONS[name]


@every_seed
def test_bloom_filters(pair, seed):
    rng = Random(seed)
    for key in range(8):
        options = rng.choice([[], ["NONSCALING"], ["EXPANSION", rng.randint(1, 4)]])
        pair("BF.RESERVE", key, rng.uniform(0.01, 0.25) ** rng.randint(1, 5), rng.choice([3, 20, 77, 90_000]), *options)
        for step in range(30):
            pair(rng.choice(["BF.MADD", "BF.MADD", "BF.MEXISTS"]), key, *items(rng))
            if step == 15:
                pair.swap(key)
        pair.copy_in_chunks("BF", key, f"copy{key}")
        pair("BF.INFO", key)
        assert pair("BF.DEBUG", f"copy{key}") == pair("BF.DEBUG", key)


@every_seed
def test_cuckoo_filters(pair, seed):
    rng = Random(seed)
    for key in range(8):
        options = "BUCKETSIZE", rng.randint(1, 5), "MAXITERATIONS", rng.choice([1, 20, 99]), "EXPANSION", key % 4
        pair("CF.RESERVE", key, rng.choice([10, 30, 64, 70_000]), *options)
        for step in range(80):
            if rng.random() < (0.7 if step < 30 else 0.05):
                pair(rng.choice(["CF.INSERT", "CF.INSERTNX"]), key, "ITEMS", *items(rng, 60))
            for item in items(rng, 60)[:2]:
                pair(rng.choice(["CF.DEL", "CF.DEL", "CF.COUNT", "CF.EXISTS"]), key, item)
            if step % 25 == 24:
                pair.copy_in_chunks("CF", key, f"copy{key}:{step}")
                pair.swap(key)
                pair("CF.COMPACT", key)
            pair("CF.INFO", key)


@every_seed
def test_count_min_sketches(pair, seed):
    rng = Random(seed)
    for key in range(30):
        probability = rng.choice([rng.random(), 0.5 ** (key + 1), 10.0 ** -rng.randint(1, 30)])
        pair("CMS.INITBYPROB", f"p{key}", rng.uniform(0.001, 0.9), probability)
        pair("CMS.INFO", f"p{key}")
    width, depth = rng.choice([7, 50, 9000]), rng.randint(1, 9)
    for key in "abc":
        pair("CMS.INITBYDIM", key, width, depth)
    for _ in range(60):
        key = rng.choice("abc")
        pair("CMS.INCRBY", key, *(word for item in items(rng) for word in (item, rng.randrange(1000))))
        if rng.random() < 0.2:
            pair("CMS.MERGE", key, 2, *rng.choices("abc", k=2), "WEIGHTS", rng.randint(0, 9), rng.randint(-1, 2))
            pair.swap(key)
        pair("CMS.QUERY", key, *items(rng))
        pair("CMS.INFO", key)


@every_seed
def test_top_k_sketches_whose_decay_leaves_nothing_to_chance(pair, seed):
    rng = Random(seed)
    for key in range(6):
        pair("TOPK.RESERVE", key, rng.randint(1, 12), rng.choice([3, 20, 9000]), rng.randint(1, 5), [1, 1e-30][key % 2])
        for step in range(40):
            batch = [b"-" + item for item in items(rng, 40)]  # Redis does not save an empty item
            pair("TOPK.ADD", key, *batch)
            pair("TOPK.INCRBY", key, rng.choice(batch), rng.randrange(9))
            pair(rng.choice(["TOPK.COUNT", "TOPK.QUERY"]), key, *(b"-" + item for item in items(rng, 40)))
            pair("TOPK.LIST", key, "WITHCOUNT")
            if step % 15 == 1 and key % 2:  # Redis 7.4 stops decaying a sketch once it has loaded it
                pair.swap(key)


def compare_estimates(pair, rng, key, count):
    values = [rng.gauss(0, 100) for _ in range(20)]
    fractions = [0, 1, *(rng.random() ** rng.randint(1, 4) for _ in range(20))]
    ranks = [0, 1, count - 1, count, *(rng.randrange(count) for _ in range(20))]
    calls = [("QUANTILE", fractions), ("CDF", values), ("RANK", values), ("REVRANK", values)]
    for name, words in [*calls, ("BYRANK", ranks), ("BYREVRANK", ranks), ("TRIMMED_MEAN", sorted(fractions[2:4]))]:
        found, expected = (
            [float(item[1]) for item in (reply[1] if reply[0] == "array" else [reply])]
            for reply in (run(f"TDIGEST.{name}", key, *words) for run in (pair.ours, pair.theirs))
        )
        assert found == pytest.approx(expected, rel=1e-9, abs=1e-9), (name, words)


@every_seed
def test_t_digests_that_are_read_after_their_last_write(pair, seed):
    rng, counts = Random(seed), [2, 9, 150, 700, 3000]
    for key, count in enumerate(counts):
        pair("TDIGEST.CREATE", key, "COMPRESSION", rng.choice([2, 10, 100, 300]))
        for start in range(0, count, 130):
            pair("TDIGEST.ADD", key, *(rng.gauss(0, 100) for _ in range(min(130, count - start))))
        pair("TDIGEST.INFO", key)
        compare_estimates(pair, rng, key, count)
        pair.swap(key)
        pair("TDIGEST.INFO", key)
    pair("TDIGEST.MERGE", 0, 4, 1, 2, 3, 4, *rng.choice([[], ["COMPRESSION", 40]]))
    pair("TDIGEST.INFO", 0)
    compare_estimates(pair, rng, 0, sum(counts))


@pytest.mark.parametrize("seed", [1])
def test_redis_saves_a_single_observation_in_its_buffer(pair, seed):
    pair("TDIGEST.CREATE", "t")
    pair("TDIGEST.ADD", "t", seed)
    pair.swap("t")
    assert pair("TDIGEST.QUANTILE", "t", 0.5) == [("double", seed)]
