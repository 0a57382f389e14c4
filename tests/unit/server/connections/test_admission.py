"""However a command arrives, it starts only if ``admit`` allows it, and in the form that ``admit`` gives it."""

from __future__ import annotations

import socket
from contextlib import suppress
from functools import cache
from pathlib import Path
from random import Random
from types import SimpleNamespace

import pytest

from chaos.fuzz.calls import Generator, data_commands
from raftkv.errors import RaftKVError
from raftkv.protocol.encoder import encode_commands
from raftkv.server.access import session_signature
from raftkv.server.client_state import ResolvedCommand, resolve
from raftkv.server.connections import BatchReader, admission, dispatcher, pop_batches
from raftkv.server.connections.transaction_rows import TransactionRows
from tests.unit.server.connections.harness import Host

GET, SET, POP = [b"GET", b"a"], [b"SET", b"a", b"1"], [b"BLPOP", b"a", b"0"]
RULES = ["+@all ~a*", "+@all ~? -@scripting", "+@all ~a %R~*", "+@all ~* -@write +set +blpop"]
MODES = {"authenticated": False, "deselected": "gone", "script_debug": True, "subscriptions": ({b"c": None}, {}, {})}


@cache
def calls():
    """One call of every data command, with keys that the rules treat differently."""
    rng, found = Random(0), []
    generator = Generator(rng)
    for command in data_commands():
        if not command.subcommands:
            attempts = (generator.call(command) for _ in range(50))
            argv = next(argv for argv in attempts if isinstance(resolve(argv), ResolvedCommand))
            keys = command.keys_of(argv)
            found.append([rng.choice([b"a", b"a1", b"b1"]) if word in keys else word for word in argv])
    return found


class Server(Host):
    """A node with a real batch reader, whose pop batches join the other requests."""

    def __init__(self, directory, sockets):
        super().__init__(directory)
        self.sockets, self.catalog = sockets, SimpleNamespace(enabled=False)
        self.requests.before_entry = lambda submit: submit()
        self.blocked_clients.try_batch = lambda batch: self.requests.append(batch._shared)
        self.reader = reader = BatchReader.__new__(BatchReader)
        reader._node, reader._pops = self, pop_batches.PopBatcher(self)
        reader._transactions = TransactionRows(self)

    def from_socket(self, connection, data):
        connection.finish_reply(b"")  # an idle connection may join batches
        self.reader._socket_states = {self.sockets[1].fileno(): connection.client.socket_state}
        self.sockets[0].sendall(data)
        self.reader._read_sockets([(self.sockets[1].fileno(), 1)])

    def whole(self, connection, data):
        connection.data_received(data)

    def in_pieces(self, connection, data):
        connection.data_received(data[:1])
        connection.data_received(data[1:])


def in_session(client, argv):
    return [[b"RAFT.SESSION", b"RUN", b"0" * 32 + session_signature(client, b"0" * 32), b"1", b"0", *argv]]


ROUTES = {
    "shared batch": (Server.from_socket, lambda _, argv: [argv]),
    "pop batch": (Server.from_socket, lambda _, argv: [POP, argv]),
    "scanned": (Server.whole, lambda _, argv: [GET, argv]),
    "transaction": (Server.whole, lambda _, argv: [[b"MULTI"], SET, argv, [b"EXEC"]]),
    "session": (Server.whole, in_session),
    "parsed": (Server.in_pieces, lambda _, argv: [GET, argv]),
}


@pytest.fixture
def server(tmp_path, monkeypatch):
    # A kill starts a task instead of a request, and there is no event loop here.
    monkeypatch.setattr(dispatcher, "kill_script", lambda node: node.requests.append(node.under_test))
    one, other = socket.socketpair()
    with one, other:
        yield Server(tmp_path, (one, other))


def check(server, route, **mode):
    """Send every command by one route, and return how many of them started."""
    (send, surround), count = ROUTES[route], 0
    for argv in calls():
        peer, allowed = server.connect(), []
        connection, client = peer.connection, peer.client
        client.socket_state.owner, connection.pops_at_once = connection, True
        for name, value in mode.items():
            setattr(client, name, value)
        client.refresh_dispatch()
        sent = surround(client, argv)
        for resolved in map(resolve, sent):
            with suppress(RaftKVError):
                admission.admit(server, client, resolved)
                allowed.append((resolved.wrapped or resolved).authorized)
        server.under_test = SimpleNamespace(commands=[argv])
        send(server, connection, encode_commands(sent))
        started = [command for request in server.requests for command in request.commands]
        assert all(command in allowed for command in started), f"not admitted: {started}"
        count += argv in started
        server.requests.clear()
        server.clients.remove(client)
    return count


@pytest.mark.parametrize("route", ROUTES)
def test_no_route_escapes_the_rules_of_a_user(server, route):
    for rules in RULES:
        server.restrict(rules)
        assert 20 < check(server, route) < len(calls())


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("mode", MODES)
def test_no_route_ignores_the_mode_of_a_client(server, route, mode):
    check(server, route, **{mode: MODES[mode]})


@pytest.mark.parametrize(("module", "route"), [(dispatcher, "parsed"), (pop_batches, "pop batch")])
def test_a_route_that_skips_admission_is_found(server, monkeypatch, module, route):
    monkeypatch.setattr(module, "admit_following", lambda *arguments: arguments[-1])
    server.restrict(RULES[0])
    with pytest.raises(AssertionError, match="not admitted"):
        check(server, route)


def test_only_admission_reads_the_rules():
    sources = Path(admission.__file__).parent.glob("*.py")
    words = ("access.check(", "rights.refusal(", "wrap_script(argv, ")
    found = {path.name for path in sources if any(word in path.read_text(encoding="utf-8") for word in words)}
    assert found == {"admission.py"}
