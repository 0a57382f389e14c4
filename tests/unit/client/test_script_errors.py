"""The error of a script is definite only if the script has kept no write. The errors come from a state machine."""

from __future__ import annotations

import pytest

from raftkv.client import ResponseError
from raftkv.client.base import Batch, single_request
from raftkv.machine.memory import full_group
from raftkv.scripting import engine
from tests.unit.client.policy_driver import SESSION, PolicyDriver
from tests.unit.hooks.hook_node import Node

WRITE = "redis.call('SET', 'a', 1) "


def in_transaction(words, line):
    batch = Batch(transaction=True, decode=False)
    batch.add(words, None)
    (request,) = batch.requests()
    request.finish([ResponseError(line)])
    return batch.results([request], raise_on_error=False)[0]


@pytest.mark.parametrize("is_full", [False, True])
@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("EVAL", WRITE + "error('mine')"),
        ("eval", WRITE + "redis.call('LPOP', 'a')"),
        ("EVAL", WRITE + "return redis.error_reply('CONFLICT mine')"),
        ("EVAL", WRITE + "redis.call('SET', 'checked', 1)"),
        ("EVAL", WRITE + "while true do end"),
        ("EVAL", WRITE + "("),
        ("EVALSHA", "0" * 40),
        ("FCALL", "missing"),
    ],
)
def test_definite_says_whether_a_write_was_kept(monkeypatch, name, text, is_full):
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=100_000))
    node, words = Node("HOOK.ADD h checked CHECK refuse"), [name, text, 0]
    node.apply_group(full_group(full=is_full))
    line = str(node.write(words))
    (error,) = PolicyDriver().run([single_request(words)], [SESSION], [ResponseError(line)])
    assert str(error) == line
    assert error.definite == in_transaction(words, line).definite == (node.read("DBSIZE") == 0)


def test_other_errors_in_a_transaction_are_definite_unless_unknown():
    assert in_transaction(["EVAL_RO", "error('mine')", 0], "ERR mine").definite
    assert not in_transaction(["GETDEL", "a"], "UNKNOWN the command was applied").definite
