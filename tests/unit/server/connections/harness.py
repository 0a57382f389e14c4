"""Real connections on a fake node. Nothing completes on its own, so a test decides when each request finishes."""

from __future__ import annotations

from types import SimpleNamespace
from unittest import mock

from raftkv.access.rules import extend_selector
from raftkv.access.users import Selector, User
from raftkv.config import Settings
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import LINEARIZABLE, Accounting
from raftkv.server.connections import Connection, Dispatcher, Redirector, Routing
from raftkv.server.telemetry import Metrics
from tests.unit.server.commands.conftest import PEERS, FakeNode


def resp(*lines: str) -> bytes:
    """Encode commands that are given as space-separated words."""
    return encode_commands([line.encode().split() for line in lines])


class RequestQueue(list):
    """A read and write path that only collects requests."""

    consistency = LINEARIZABLE

    def add(self, request):
        self.append(request)

    submit = add

    def lane(self, database, proto):
        return database, proto


class Transport:
    def __init__(self):
        self.output, self.closed, self.reading = b"", False, True

    def write(self, data):
        if not self.closed:
            self.output += data

    def close(self):
        self.closed = True

    abort = close

    def is_closing(self):
        return self.closed

    def pause_reading(self):
        self.reading = False

    def resume_reading(self):
        self.reading = True

    def get_extra_info(self, _name):
        return None

    def get_write_buffer_size(self):
        return 0

    def set_write_buffer_limits(self, high):
        pass


class Peer:
    """The client's end of one connection."""

    def __init__(self, node):
        self.connection, self.transport = Connection(node, Dispatcher), Transport()
        self.connection.connection_made(self.transport)
        self.client = self.connection.client

    @property
    def state(self):
        return self.connection.state

    def send(self, *lines: str) -> bytes:
        """Send commands in one packet, and return the output so far."""
        self.connection.data_received(resp(*lines))
        return self.read()

    def read(self) -> bytes:
        output, self.transport.output = self.transport.output, b""
        return output

    def disconnect(self):
        self.transport.close()
        self.connection.connection_lost(None)


class Host(FakeNode):
    """A leader with real access control, routing, accounting, pub/sub and tracking."""

    def __init__(self, directory, **settings):
        super().__init__(Settings(node_id="n1", peers=PEERS, data_dir=directory, **settings), metrics=Metrics())
        self.machine = StateMachine()
        self.now, self.clients_max, self.log = 0.0, 100, mock.Mock()
        self.account = Accounting(self.clock, self.metrics, self.slowlog)
        self.account.sampler.enable(False)
        self.raft = SimpleNamespace(is_leader=True, leader_id="n1")
        self.routing = Routing(self.settings, self.clock, self.raft, self.machine, self.client_address)
        self.redirector = Redirector(self.machine, None, None, self.clock.monotonic, None, self.metrics)
        self.requests = self.forwarder = RequestQueue()
        self.readers = SimpleNamespace(linearizable=self.requests)
        self.batch_reader, self.blocked_clients, self.acl_replicator = mock.Mock(), mock.Mock(), mock.Mock()

    def connect(self) -> Peer:
        return Peer(self)

    def restrict(self, rules: str) -> None:
        """Give the default user only these ACL rules."""
        selectors = (extend_selector(Selector(), rules.encode().split()),)
        self.access.replace_users({"default": User(enabled=True, nopass=True, selectors=selectors)})

    def complete(self, *replies) -> None:
        """Complete the oldest request, and record it as the real read and write paths do."""
        request = self.requests.pop(0)
        if request.group is not None:
            request.complete(replies)
        else:
            request.complete_values(replies)
            self.account.record_requests([request], self.clock.monotonic())

    def unblock(self, reply: bytes) -> None:
        """Reply to the latest blocking command."""
        self.blocked_clients.block.call_args.args[1].done((reply, reply), None)
