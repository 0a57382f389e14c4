"""Generated scripts give the same replies as on redis-server, and the same replies on replicas with different
histories.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from random import Random

import pytest

from raftkv.scripting import engine
from raftkv.versions import LATEST
from tests.differential.harness import as_wire_reply, redis_server
from tests.differential.lua_programs import SHOW, library_call, program
from tests.differential.resp import Connection
from tests.repetition import scaled
from tests.unit.scripting.script_replica import Replica

pytestmark = pytest.mark.skipif(shutil.which("redis-server") is None, reason="redis-server is not installed")


@pytest.fixture(scope="module")
def oracle(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Connection]:
    with redis_server(tmp_path_factory.mktemp("redis")) as port:
        connection = Connection(port)
        yield connection
        connection.close()


def other_replica(monkeypatch: pytest.MonkeyPatch) -> Replica:
    """Return a replica that has already run a script and that does all pattern matching in Lua, even for
    short strings.
    """
    source = engine._source
    with monkeypatch.context() as patch:
        patch.setattr(engine, "_source", lambda name: source(name).replace(b"PATTERN_MAX = 200", b"PATTERN_MAX = -1"))
        replica = Replica(LATEST)
        replica.eval("local t = {} for i = 1, 3000 do t[{}] = 'k' .. i end local function f() f() end pcall(f)")
    return replica


def compare(oracle: Connection, other: Replica, generate: Callable[[Random], str], seeds: range) -> None:
    """Compare generated scripts with Redis on a fresh replica, and on ``other`` in reverse order."""
    scripts = [generate(Random(seed)) for seed in seeds]
    expected = oracle.request([[b"EVAL", script.encode(), b"0"] for script in scripts])
    rows = list(zip(seeds, scripts, expected, strict=True))
    for replica, order in ((Replica(LATEST), rows), (other, rows[::-1])):
        for seed, script, wanted in order:
            assert wanted[0] == "bulk", f"{generate.__name__}({seed}) is not a valid script: {wanted}"
            assert as_wire_reply(replica.eval(script), 2) == wanted, (
                f"{generate.__name__}({seed}):\n{script.removeprefix(SHOW)}"
            )


@pytest.mark.parametrize(("generate", "count"), [(library_call, 1200), (program, 40)])
def test_generated_scripts(
    oracle: Connection, monkeypatch: pytest.MonkeyPatch, generate: Callable[[Random], str], count: int
) -> None:
    compare(oracle, other_replica(monkeypatch), generate, range(count))


@pytest.mark.soak
@pytest.mark.parametrize(("generate", "count"), [(library_call, scaled(4000)), (program, scaled(300))])
def test_many_generated_scripts(
    oracle: Connection, monkeypatch: pytest.MonkeyPatch, generate: Callable[[Random], str], count: int
) -> None:
    for first in range(0, count, 2000):
        oracle.request([[b"SCRIPT", b"FLUSH"]])
        compare(oracle, other_replica(monkeypatch), generate, range(first, min(first + 2000, count)))
