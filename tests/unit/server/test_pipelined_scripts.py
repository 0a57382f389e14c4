"""The proxy runs the scripts of a pipeline again, one by one, only if their transaction certainly did nothing."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.machine.stepper import SCRIPT_ABORTED
from raftkv.server.proxy import pipelines
from raftkv.server.shards.transactions.completion import LOST
from raftkv.store.slots import key_slot


@pytest.mark.parametrize(
    ("reply", "runs_again"),
    [(b"-EXECABORT Transaction discarded\r\n", True), (LOST, False), (f"-ERR {SCRIPT_ABORTED}\r\n".encode(), False)],
)
def test_only_a_refusal_is_followed_by_a_second_run(monkeypatch, reply, runs_again):
    router = Mock(scripts=AsyncMock(), run=AsyncMock(side_effect=lambda *_, **__: [b":1\r\n"]))
    monkeypatch.setattr(pipelines, "transact", AsyncMock(return_value=reply))
    steps = [pipelines._Step([b"EVAL", b"return 1", b"1", b"a"], key_slot, eventual=False, reaches_any_key=True)] * 2
    replies = asyncio.run(pipelines._run_scripts(router, Mock(), steps, None))
    assert replies == [b":1\r\n" if runs_again else reply] * 2
