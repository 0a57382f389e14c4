"""Batched socket reads and writes of raftkv/fast, in C and in Python."""

from __future__ import annotations

import contextlib
import socket
from collections import Counter
from types import SimpleNamespace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv import fast
from raftkv.access.permissions import Rights
from raftkv.access.rules import extend_selector
from raftkv.access.users import Selector
from raftkv.commands.registry import lookup
from raftkv.fast import plain
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from tests.unit.examples import examples
from tests.unit.fast.fast_twins import DATA_COMMANDS

FORMS = [plain, fast]
ONE, OTHER = (0, 2), (1, 3)
LANES = [None, ONE, OTHER]
BULK_MAX = 1 << 20

commands = st.sampled_from(
    [
        [b"GET", b"k"],
        [b"get", b"k"],
        [b"SET", b"k", b"v" * 3000],
        [b"SET", b"k", b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"],
        [b"PING"],
        [b"DEL", b"k", b"l"],
        [b"CONFIG", b"GET", b"x"],
        [b"MULTI"],
        [b"EVALSHA", b"ab", b"0"],
        [b"EVALSHA", b"ab"],
    ]
)
sent = st.lists(commands, max_size=3).map(encode_commands) | st.binary(max_size=30)


class ClientSockets:
    """Socket pairs for several clients: the server-side state of each, and its remote end."""

    def __init__(self, form, count):
        self.clients, self.far, self._near = {}, {}, []
        for _ in range(count):
            near, far = socket.socketpair()
            near.setblocking(False)
            client = form.ClientSocket()
            client.socket = near.fileno()
            self.clients[client.socket], self.far[client.socket] = client, far
            self._near.append(near)

    def read(self, form, *, direct=True, now=7.0):
        events = [(client, 1) for client in self.clients]
        return form.read_sockets(events, self.clients, BULK_MAX, now, DATA_COMMANDS if direct else None)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for item in [*self._near, *self.far.values()]:
            item.close()


@pytest.mark.parametrize("form", FORMS)
@settings(max_examples=examples(60), deadline=None)
@given(
    arrived=st.lists(st.tuples(sent, st.sampled_from(LANES), st.booleans()), min_size=1, max_size=12),
    direct=st.booleans(),
)
def test_all_input_arrives_once_and_only_data_commands_of_idle_clients_are_batched(form, arrived, direct):
    with ClientSockets(form, len(arrived)) as sockets:
        for (number, client), (data, lane, in_flight) in zip(sockets.clients.items(), arrived, strict=True):
            client.lane, client.in_flight = lane, in_flight
            sockets.far[number].sendall(data)
        batches, others = sockets.read(form, direct=direct)
        found = dict(others)
        idle = {number for number, (_, lane, busy) in zip(sockets.clients, arrived, strict=True) if lane and not busy}
        for lane, clients, rows, sizes, kind, counts in batches:
            assert counts == Counter(argv[0].upper() for argv in parse_commands(b"".join(rows)))
            for client, row, size in zip(clients, rows, sizes, strict=True):
                declared = [lookup(argv) for argv in parse_commands(row)]
                assert (client.lane, client.in_flight, client.last_interaction) == (lane, True, 7.0)
                assert client.commands == size == len(declared)
                assert client.last_command == declared[-1].name.encode()
                assert any(command.write for command in declared) == (kind == plain.WRITE)
                assert all(command.scope == "data" for command in declared)
                assert direct
                assert client.socket in idle
                assert client.socket not in found
                found[client.socket] = row
        assert found == {number: data for number, (data, _, _) in zip(sockets.clients, arrived, strict=True)}


@pytest.mark.parametrize("form", FORMS)
def test_commands_of_one_lane_form_a_batch(form):
    with ClientSockets(form, 5) as sockets:
        for client, lane in zip(sockets.clients.values(), [OTHER, ONE, OTHER, ONE, None], strict=True):
            client.lane = lane
            sockets.far[client.socket].sendall(encode_commands([[b"GET", b"k"]]))
        clients = list(sockets.clients.values())
        batches, others = sockets.read(form)
        assert [(lane, batch) for lane, batch, *_ in batches] == [(OTHER, clients[0:3:2]), (ONE, clients[1:4:2])]
        assert [number for number, _ in others] == [clients[4].socket]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    "row", [[[b"SET", b"k", bytes(plain.BATCH_BYTES // 3)]], [[b"INCR", b"k"]] * (plain.BATCH_COMMANDS // 2)], ids=len
)
def test_a_full_batch_is_followed_by_another(form, row):
    with ClientSockets(form, 5) as sockets:
        for client in sockets.clients.values():
            client.lane = ONE
            sockets.far[client.socket].sendall(encode_commands(row))
        found = [(len(rows), counts) for _, _, rows, _, _, counts in sockets.read(form)[0]]
        assert found == [(count, {row[0][0]: count * len(row)}) for count in (2, 2, 1)]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("rules", ["+@all -get ~*", "+@all ~k"])
def test_a_restricted_script_joins_a_batch_only_with_its_rights(form, rules):
    with ClientSockets(form, 1) as sockets:
        ((number, client),) = sockets.clients.items()
        client.lane, client.permit = ONE, Rights((extend_selector(Selector(), rules.encode().split()),)).permit
        sockets.far[number].sendall(script := encode_commands([[b"EVALSHA", b"ab", b"0"]]))
        assert sockets.read(form) == ([], [(number, script)])  # no connection can attach them
        client.owner = SimpleNamespace(row_with_rights=b"rights ".__add__)
        sockets.far[number].sendall(script)
        batches, others = sockets.read(form)
        if form is plain or fast.FORM != "c":
            assert (batches, others) == ([], [(number, script)])
        else:
            assert ([batch[2] for batch in batches], others) == ([[b"rights " + script]], [])


@pytest.mark.parametrize("form", FORMS)
def test_closed_connection_is_distinguished_from_no_data(form):
    with ClientSockets(form, 2) as sockets:
        silent, ended = sockets.clients
        sockets.far[ended].close()
        assert sockets.read(form) == ([], [(silent, b""), (ended, None)])


@pytest.mark.parametrize("form", FORMS)
def test_large_input_from_one_client_does_not_starve_others(form):
    with ClientSockets(form, 3) as sockets:
        for number, far in sockets.far.items():
            far.setblocking(False)
            if number == max(sockets.far):
                far.sendall(b"last")
                continue
            far.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
            with contextlib.suppress(BlockingIOError):
                far.send(b"x" * (1 << 20))
        _, others = sockets.read(form)
        assert [len(data) > 10_000 for _, data in others] == [True, True, False]
        assert others[-1][1] == b"last"


@pytest.mark.parametrize("form", FORMS)
def test_replies_are_sent_and_clients_needing_attention_are_returned(form):
    with ClientSockets(form, 5) as sockets:
        whole, slow, waiting, unclear, gone = sockets.clients.values()
        for client in sockets.clients.values():
            client.in_flight = True
        waiting.input_pending, unclear.drained = True, False
        number, gone.socket = gone.socket, -1
        large = b"y" * (4 << 20)
        left = form.write_replies(list(sockets.clients.values()), [b"+1\r\n", large, b"+3\r\n", b"+4\r\n", b"+5\r\n"])
        assert not any(client.in_flight for client in sockets.clients.values())
        (first, taken), *others = left
        assert first == 1
        assert 0 < taken < len(large)
        assert others == [(2, 4), (3, 0), (4, 0)]
        assert sockets.far[whole.socket].recv(99) == b"+1\r\n"
        assert sockets.far[slow.socket].recv(99) == large[:99]
        assert sockets.far[waiting.socket].recv(99) == b"+3\r\n"
        for item in (unclear.socket, number):
            sockets.far[item].setblocking(False)
            with pytest.raises(BlockingIOError):
                sockets.far[item].recv(1)


def test_reply_to_a_disconnected_client_does_not_raise():
    with ClientSockets(fast, 1) as sockets:
        (number,) = sockets.clients
        sockets.far[number].close()
        assert fast.write_replies(list(sockets.clients.values()), [b"+OK\r\n"]) == [(0, 0)]
