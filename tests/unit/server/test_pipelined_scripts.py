"""The proxy runs commands again only if they certainly did nothing."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv.commands.scripts.script_slot import NEEDS_OTHER_SLOTS_END
from raftkv.machine.stepper import SCRIPT_ABORTED
from raftkv.server.client_state import LINEARIZABLE
from raftkv.server.proxy import in_order
from raftkv.server.proxy.collected import CollectedReplies
from raftkv.server.proxy.context import Context, Sender
from raftkv.server.shards.transactions.completion import LOST
from raftkv.store.placement import Placement
from raftkv.versions import LATEST

SENDER = Sender("", Context(0, 2, LINEARIZABLE, "", ""))


@pytest.fixture
def router():
    node = Mock(machine=Mock(cluster_version=LATEST), settings=Mock(client_output_buffer_limit=1000))
    router = Mock(node=node, scripts=AsyncMock(), collected=CollectedReplies(node), is_eventual=lambda _db: False)
    router.placement = router.placement_in.return_value = Placement()
    router.owner, router.run = lambda _db, slot: slot, AsyncMock(side_effect=lambda *_, **__: [b":1\r\n"])
    return router


@pytest.mark.parametrize(
    ("reply", "runs_again"),
    [(b"-EXECABORT Transaction discarded\r\n", True), (LOST, False), (f"-ERR {SCRIPT_ABORTED}\r\n".encode(), False)],
)
def test_only_a_refusal_is_followed_by_a_second_run(monkeypatch, router, reply, runs_again):
    monkeypatch.setattr(in_order, "transact", AsyncMock(return_value=reply))
    commands = [[b"EVAL", b"return 1", b"1", b"%d" % at] for at in range(in_order.STRETCHES_MAX + 1)]
    replies = asyncio.run(in_order.run_parsed(router, SENDER, commands))
    assert replies == [b":1\r\n" if runs_again else reply] * len(commands)


def test_any_command_that_needs_other_slots_runs_across_shards(monkeypatch, router):
    router.run = AsyncMock(return_value=[b"-ERR a hook has left its slot. " + NEEDS_OTHER_SLOTS_END])
    monkeypatch.setattr(in_order, "transact", transact := AsyncMock(return_value=b":1\r\n"))
    assert asyncio.run(in_order.run_parsed(router, SENDER, [[b"INCR", b"n"]])) == [b":1\r\n"]
    assert transact.call_args.kwargs["has_left_slots"]
