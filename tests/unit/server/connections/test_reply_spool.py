"""The large replies of writes wait for room, and their readers are evicted last."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from raftkv.errors import CommandError
from raftkv.machine.batch import TXN, Group, SessionRequest
from raftkv.machine.results import EncodedReplies
from raftkv.protocol.replies import NIL_ARRAY, OK, Raw
from raftkv.server.client_state import PendingGroup, memory, spool
from tests.unit.server.connections.test_client_memory import closed, not_reading

LIMIT = 400_000
REPLY = bytes(150_000)
ERROR = CommandError("no")
RUN = SessionRequest(bytes(16), 1, 0)


class World:
    """A node's spool, with an event loop whose time passes only in :meth:`run`."""

    def __init__(self, node):
        self.node, self.now, self.due, self.on_sent = node, 0.0, [], Mock()

    def time(self):
        return self.now

    def call_soon(self, *call):
        self.due.append(call)

    def call_later(self, _delay, *call):
        self.due.append(call)

    def run(self, turns=1, seconds=0.1):
        for _ in range(turns):
            due, self.due, self.now = self.due, [], self.now + seconds
            for function, *args in due:
                function(*args)

    def complete(self, result, done, client=None, size=None):
        request = PendingGroup(Group(TXN, 0, 0, b"", run=RUN), [], 3, done, client)
        request.complete_row(self.node.clients.spool.defer(self.on_sent, result, size or len(REPLY), request))

    def pop(self):
        peer = not_reading(self.node.connect())
        self.complete(REPLY, lambda reply, _error: peer.connection.output.write(reply), peer.client)
        return peer


@pytest.fixture
def world(node, tmp_path, monkeypatch):
    made = World(node)
    for module in (memory, spool):
        monkeypatch.setattr(module, "asyncio", Mock(get_running_loop=lambda: made))
    node.clients.memory.set_limit(LIMIT, lambda: False)
    node.clients.spool.directory = tmp_path
    return made


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        (b"+a\r\n", None),
        (EncodedReplies(b"-no\r\n", 5, 1, [([b"GET"], ERROR)]), None),
        ((b"two", b"three"), None),
        ([OK, 1, NIL_ARRAY, ERROR, [None], Raw(b":1\r\n")], [OK, 1, NIL_ARRAY, ERROR, b"*1\r\n_\r\n", b":1\r\n"]),
    ],
)
def test_a_result_waits_in_a_file_until_the_earlier_reply_is_read(world, result, expected):
    first, done = world.pop(), Mock()
    world.complete(result, done)
    world.run(3, seconds=60)  # the node's own pauses do not count against the client
    done.assert_not_called()
    first.read()
    world.run()
    done.assert_called_once_with(expected or result, None)
    assert [reference() for reference in world.node.clients.spool._files] == [None]


def test_a_reply_that_fits_overtakes_a_larger_one(world):
    world.node.clients.memory.set_limit(500_000, lambda: False)
    world.pop()
    world.complete(REPLY, large := Mock())
    world.complete(b"+a\r\n", small := Mock(), size=70_000)
    assert (large.called, small.called) == (False, True)


def test_clients_that_do_not_read_give_way(world):
    peers = [world.pop() for _ in range(3)]
    world.run(25)
    assert (sum(closed(*peers[:2])), peers[2].transport.closed, peers[2].read() == REPLY) == (1, False, True)


def test_a_reading_client_outlasts_smaller_ones(world):
    reader = world.pop()
    for _ in range(30):
        reader.transport.output = reader.transport.output[100:]
        not_reading(world.node.connect(), 90_000)
        world.run()
    assert not reader.transport.closed


@pytest.mark.parametrize("error", [None, ConnectionResetError()])
def test_a_session_reply_counts_as_sent_only_if_all_of_it_has_left(world, error):
    peer = world.pop()
    world.run()
    world.on_sent.assert_not_called()
    peer.read()
    peer.connection.connection_lost(error)
    world.run()
    assert world.on_sent.call_count == (error is None)


@pytest.mark.parametrize("has_ram", [True, False])
@pytest.mark.parametrize(
    "fault",
    [
        ("shutil.disk_usage", lambda _path: Mock(free=0)),
        ("os.pwrite", lambda *_: 1),
        ("os.pwrite", Mock(side_effect=OSError)),
    ],
    ids=["full", "short write", "error"],
)
def test_without_a_working_disk_a_result_needs_spare_ram(world, monkeypatch, has_ram, fault):
    monkeypatch.setattr(*fault)
    world.node.clients.memory.has_spare_ram = lambda: has_ram
    first, done = world.pop(), Mock()
    world.complete(b"+a\r\n", done)
    first.read()
    world.run()
    result, error = done.call_args.args
    assert (result, error and error.code) == ((b"+a\r\n", None) if has_ram else (None, "UNKNOWN"))
