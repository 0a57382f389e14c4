"""When the first blocking command of a connection joins a pop batch."""

from unittest.mock import Mock

import pytest

from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_command
from raftkv.server.blocking import Row
from raftkv.server.connections.pop_batches import PopBatcher


@pytest.mark.parametrize(
    ("clients", "key", "pops_at_once", "is_relayed", "batched"),
    [
        (20, b"q", None, False, 20),
        (2, b"q", None, False, 0),
        (20, b"other", None, False, 0),
        (20, b"q", False, False, 0),
        (20, b"q", None, True, 0),
    ],
)
def test_many_new_workers_of_a_busy_queue_share_a_batch(clients, key, pops_at_once, is_relayed, batched):
    batcher, known = PopBatcher(Mock(machine=StateMachine())), encode_command([b"BRPOP", b"q", b"0"])
    batcher._known[known, None] = Row(known, 1, 0), (b"BRPOP",)
    client = Mock(rights=None, eventual=False, is_relayed=is_relayed)
    owners = [Mock(client=client, pops_at_once=pops_at_once) for _ in range(clients)]
    states = {socket: Mock(owner=owner, in_flight=False, commands=0) for socket, owner in enumerate(owners)}
    others = batcher.take([(socket, encode_command([b"BRPOP", key, b"0"])) for socket in states], states)
    assert clients - len(others) == batched
