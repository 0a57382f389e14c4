"""What the proxy does with a batch that a shard has refused as a whole."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from raftkv.errors import BusyError, RaftKVError
from raftkv.machine.results import NOT_RUN
from raftkv.server.client_state import LINEARIZABLE
from raftkv.server.proxy.context import Context, Sender, encode_failure
from raftkv.server.proxy.exchange import Exchange
from raftkv.server.writes import OVERLOADED


def outcome_after(refusal, **flags):
    pool, sessions = Mock(), Mock()
    pool.node.now = 0.0
    sessions.take.return_value = SimpleNamespace(identity=bytes(16), sequence=1)
    pool.take.return_value.send = lambda _context, _data, _count, answered, _head: answered(encode_failure(refusal), "")
    sender = Sender("default", Context(0, 2, LINEARIZABLE, "", "", **flags))
    exchange = Exchange(pool, sessions, 1, sender, b"three commands", 3, writes=True)
    assert exchange.try_start(lambda _exchange: None)
    return exchange.outcome


def test_the_clients_of_a_declined_batch_go_on_separately():
    assert outcome_after(RaftKVError("one command is not admitted"), shared=True) == (NOT_RUN * 3, None)


@pytest.mark.parametrize("flags", [{"shared": True}, {"in_order": True}, {}])
def test_a_batch_that_an_overloaded_shard_has_refused_is_not_sent_again_in_parts(flags):
    replies, error = outcome_after(BusyError(OVERLOADED), **flags)
    assert (replies, error.code, error.definite) == (b"", "TRYAGAIN", True)
