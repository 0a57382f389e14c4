"""How many sockets a node reads before the requests in progress go on."""

import asyncio
import math
import socket
from contextlib import ExitStack
from unittest.mock import Mock

from raftkv.server.connections import BatchReader


def test_fewer_sockets_are_read_at_once_while_their_requests_are_costly():
    node, input_round, counts = Mock(now=1.0, routing=Mock(table={})), Mock(), []
    node.clock.monotonic, node.clients.memory.window = lambda: node.now, math.inf
    costs_s = iter([0.01, 0.01, 0, 0, 0, 0])

    def read_sockets(events):
        counts.append(len(events))
        node.now += len(events) * next(costs_s)

    async def read():
        with ExitStack() as stack:
            reader = BatchReader(node, input_round, int)
            reader._read_sockets = read_sockets
            for _ in range(100):
                ours, theirs = map(stack.enter_context, socket.socketpair())
                theirs.send(b"PING\r\n")
                reader.add(Mock(transport=Mock(is_closing=bool, get_extra_info=Mock(return_value=ours))))
            stack.callback(reader.close)
            for _ in range(6):
                input_round.read_input()

    asyncio.run(read())
    assert counts == [100, 16, 16, 32, 64, 100]


def test_a_connection_that_arrives_after_the_node_has_stopped_is_closed():
    async def arrive_late():
        reader = BatchReader(Mock(routing=Mock(table={})), Mock(), int)
        reader.close()
        with socket.socket() as ours:
            transport = Mock(is_closing=bool, get_extra_info=Mock(return_value=ours))
            reader.add(Mock(transport=transport))
        transport.close.assert_called_once()

    asyncio.run(arrive_late())
