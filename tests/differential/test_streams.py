"""Stream cases that random commands do not reach: full nodes, clock-generated IDs and counters."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from random import Random

import pytest

from tests.differential.harness import compare, redis_server
from tests.differential.resp import Connection
from tests.repetition import scaled, soak_after

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")

LATER = b"9999999999999"
"""A timestamp far in the future, so that generated IDs only increment the sequence number."""


@pytest.fixture(scope="module")
def connection(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Connection]:
    with redis_server(tmp_path_factory.mktemp("redis")) as port:
        made = Connection(port)
        yield made
        made.close()


def test_ids_keep_increasing_when_the_clock_is_behind(connection: Connection) -> None:
    rows = [b"XADD s " + LATER + b"-5 f v", b"XADD s * f v", b"XADD s " + LATER + b"-* f v", b"XADD s * f v"]
    rows += [
        b"XSETID s " + LATER + b"-18446744073709551615",
        b"XADD s * f v",
        b"XADD s " + LATER + b"-* f v",
        b"XSETID s 18446744073709551615-18446744073709551615",
        b"XADD s * f v",
        b"XRANGE s - +",
        b"XREAD STREAMS s $",
    ]
    compare(connection, [row.split() for row in rows], proto=3, label="ids")


@pytest.mark.parametrize("seed", soak_after(2, range(scaled(6))))
def test_approximate_trimming_matches_redis(connection: Connection, seed: int) -> None:
    """Trimming removes whole nodes, so node boundaries must match Redis for any content, including deleted entries."""
    rng = Random(seed)
    commands = [[b"XGROUP", b"CREATE", b"s", b"g", b"0", b"MKSTREAM"]]
    names = [b"f", b"a longer name", b"17"]
    for number in range(1, 1500):
        if rng.random() < 0.02:
            rng.shuffle(names)
        word = rng.choice(
            (
                b"%d" % rng.choice((0, 127, 128, -4096, 4096, 32767, -32769, 1 << 23, 1 << 31, -(1 << 63))),
                b"x" * rng.choice((0, 63, 64, 127, 128, 700)),
            )
        )
        ms = number * 7 if seed % 2 else number << rng.choice((0, 20))
        trim = rng.choice(([], [], [], [b"MAXLEN", b"~", b"300"], [b"MINID", b"~", b"%d" % (number * 6)]))
        pairs = [part for name in names[: rng.choice((1, 1, 1, 2, 3))] for part in (name, word)]
        commands.append([b"XADD", b"s", *trim, b"%d-%d" % (ms, number), *pairs])
        if rng.random() < 0.05:
            commands.append([b"XDEL", b"s", b"%d-%d" % (ms, number)])
        if rng.random() < 0.03:
            commands += [
                [b"XTRIM", b"s", b"MAXLEN", b"~", b"%d" % rng.randrange(400), b"LIMIT", b"%d" % rng.randrange(300)]
            ]
            commands += [[b"XTRIM", b"s", b"MAXLEN", b"%d" % rng.randrange(200, 500)], [b"XLEN", b"s"]]
            commands += [
                [b"XINFO", b"STREAM", b"s"],
                [b"XREADGROUP", b"GROUP", b"g", b"c", b"COUNT", b"40", b"STREAMS", b"s", b">"],
            ]
        if rng.random() < 0.01:
            commands += [
                [b"XAUTOCLAIM", b"s", b"g", b"d", b"0", b"0", b"COUNT", b"7"],
                [b"XPENDING", b"s", b"g"],
                [b"COPY", b"s", b"t", b"REPLACE"],
            ]
            commands += [
                [b"XREVRANGE", b"t", b"+", b"-", b"COUNT", b"150"],
                [b"XINFO", b"STREAM", b"t", b"FULL", b"COUNT", b"3"],
            ]
    compare(connection, commands, proto=2 + seed % 2, label=f"seed {seed}")
