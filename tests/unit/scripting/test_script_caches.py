"""The caches that scripts fill on every replica are limited in bytes, because ``maxmemory`` does not count them."""

from __future__ import annotations

import tracemalloc
from collections.abc import Callable

import pytest

from raftkv.access.permissions import rights_of
from raftkv.access.users import READ, Selector
from raftkv.commands.scripts import runtime
from raftkv.scripting import engine
from raftkv.versions import LATEST
from tests.unit.scripting.script_replica import Replica


def _rules_with(word: bytes) -> bytes:
    return b" ".join([b"+@all", *(b"~%b*" % word[at : at + 4000] for at in range(0, len(word), 4000))])


USES: dict[str, Callable[[Replica, bytes], object]] = {
    "caller": lambda replica, word: replica.run("RAFT.AS", "+@all ~*", word, "EVAL", "return 1", 0),
    "rules": lambda replica, word: replica.run("RAFT.AS", _rules_with(word), "ada", "EVAL", "return 1", 0),
    "script": lambda replica, word: replica.run("EVAL_RO", b"return 1 --" + word, 0),
    "user": lambda _, word: int(rights_of((Selector(keys=((word + b"*", READ),)),)) is not None),
}


@pytest.mark.parametrize("use", USES)
def test_long_words_are_not_kept(monkeypatch: pytest.MonkeyPatch, use: str) -> None:
    for module in runtime, engine:
        monkeypatch.setattr(module, "CACHED_CODE_BYTES_MAX", 1 << 18)
    replica = Replica(LATEST)
    replica.eval("return 1")
    tracemalloc.start()
    try:
        for number in range(40):
            assert USES[use](replica, b"%d" % number + b"x" * 300_000) == 1
        assert tracemalloc.get_traced_memory()[0] < 6 << 20
    finally:
        tracemalloc.stop()
