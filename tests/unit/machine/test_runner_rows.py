"""Rows that take the general path together keep their own replies, limits and failures."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.commands.registry import Context
from raftkv.commands.scripts import runtime
from raftkv.machine.results import EncodedReplies, encode_replies
from raftkv.machine.runner import Runner
from raftkv.store.keyspace import Keyspace
from tests.unit.fake_requests import shared_request

RESULTS = [
    *("1", "-2^62", "''", "nil", "true", "{}", "{1, 'a'}", "{1, false}", "{{1}}", "{ok = 'OK'}", "{{ok = 'OK'}}"),
    *("{ok = 'FINE'}", "{err = 'NO way'}", "{double = 1.5}", "{set = {a = true}}", "{big_number = '1'}"),
    *("string.rep('x', 40)", "string.rep('x', 1024)", "{string.rep('x', 30), string.rep('y', 30)}"),
    *("{string.byte(string.rep('x', 16), 1, -1)}", "{string.byte(string.rep('x', 17), 1, -1)}"),
    "redis.call('INCR', 'n')",
]


def script(result: str) -> list[bytes]:
    return [b"EVAL", b"return " + result.encode(), b"0"]


def batch_of(commands: list[list[bytes]], proto: int, room: int) -> Any:
    return shared_request([[argv] for argv in commands], proto, room)


@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize("room", [35, 10_000])
def test_each_row_gets_the_reply_that_it_would_get_alone(proto: int, room: int) -> None:
    commands = [script(result) for result in RESULTS] * 2
    replies = Runner().run(Context(Keyspace()), commands)
    alone = [encode_replies([argv], [reply], proto, room) for argv, reply in zip(commands, replies, strict=True)]
    results, misses = Runner().run_rows(Context(Keyspace()), batch_of(commands, proto, room))
    together = [EncodedReplies(result, len(result)) if type(result) is bytes else result for result in results]
    assert [(*result[:2], len(result.errors)) for result in together] == [
        (*result[:2], len(result.errors)) for result in alone
    ]
    assert misses == sum(result.misses for result in alone) > 0


def test_an_exception_names_its_row_and_stops_the_later_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(runtime._SPECIAL, b"PING", lambda *_: 1 / 0)
    count, broken = script("redis.call('INCR', 'n')"), script("redis.call('PING')")
    runner, context = Runner(), Context(Keyspace())
    with pytest.raises(ZeroDivisionError):
        runner.run_rows(context, batch_of([count, count, broken, count], 2, 100))
    assert runner.failed == broken
    assert context.db.get(b"n") == b"2"
