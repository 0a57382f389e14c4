"""Batched socket reads and writes of raftkv/fast, in C and in Python."""

from __future__ import annotations

import contextlib
import socket

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftkv import fast
from raftkv.commands.registry import TABLE
from raftkv.fast import plain
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands

FORMS = [plain, fast]
READS, ANY = (0, 2, False), (1, 3, True)
LANES = [None, READS, ANY]
BULK_MAX = 1 << 20

commands = st.sampled_from(
    [
        [b"GET", b"k"], [b"get", b"k"], [b"SET", b"k", b"v" * 3000], [b"SET", b"k", b"*2\r\n$3\r\nGET\r\n$1\r\nk\r\n"],
        [b"PING"], [b"DEL", b"k", b"l"], [b"CONFIG", b"GET", b"x"], [b"MULTI"],
    ]
)  # fmt: skip
sent = st.lists(commands, max_size=3).map(encode_commands) | st.binary(max_size=30)


class Room:
    """Socket pairs for several clients: the server-side state of each, and its remote end."""

    def __init__(self, form, count):
        self.seats, self.far, self._near = {}, {}, []
        for _ in range(count):
            near, far = socket.socketpair()
            near.setblocking(False)
            seat = form.Seat()
            seat.socket = near.fileno()
            self.seats[seat.socket], self.far[seat.socket] = seat, far
            self._near.append(near)

    def take(self, form, *, direct=True, now=7.0):
        return form.take([(one, 1) for one in self.seats], self.seats, BULK_MAX, now, direct)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for one in [*self._near, *self.far.values()]:
            one.close()


@pytest.mark.parametrize("form", FORMS)
@settings(max_examples=60, deadline=None)
@given(
    arrived=st.lists(st.tuples(sent, st.sampled_from(LANES), st.booleans()), min_size=1, max_size=12),
    direct=st.booleans(),
)
def test_all_input_arrives_once_and_only_single_commands_are_batched(form, arrived, direct):
    with Room(form, len(arrived)) as room:
        for (number, seat), (data, lane, under_way) in zip(room.seats.items(), arrived, strict=True):
            seat.lane, seat.under_way = lane, under_way
            room.far[number].sendall(data)
        crowds, others = room.take(form, direct=direct)
        found = dict(others)
        for lane, seats, rows, writes, counts in crowds:
            names = [parse_commands(row)[0][0].upper() for row in rows]
            assert counts == {name: names.count(name) for name in names}
            for seat, row, name in zip(seats, rows, names, strict=True):
                assert (seat.lane, seat.under_way, seat.commands, seat.last_interaction) == (lane, True, 1, 7.0)
                assert seat.last_command == name
                assert TABLE[name].write == writes
                assert len(parse_commands(row)) == 1
                assert direct
                assert lane[2] or not writes
                assert seat.socket not in found
                found[seat.socket] = row
        assert found == {number: data for number, (data, _, _) in zip(room.seats, arrived, strict=True)}


def test_single_commands_of_one_lane_form_a_batch():
    if fast.FORM == "python":
        pytest.skip("the Python form takes no commands")
    with Room(fast, 5) as room:
        for seat, lane in zip(room.seats.values(), [ANY, READS, ANY, READS, None], strict=True):
            seat.lane = lane
            room.far[seat.socket].sendall(encode_commands([[b"GET", b"k"]]))
        seats = list(room.seats.values())
        crowds, others = room.take(fast)
        assert [(lane, crowd) for lane, crowd, *_ in crowds] == [(ANY, seats[0:3:2]), (READS, seats[1:4:2])]
        assert [number for number, _ in others] == [seats[4].socket]


@pytest.mark.parametrize("form", FORMS)
def test_closed_connection_is_distinguished_from_no_data(form):
    with Room(form, 2) as room:
        silent, ended = room.seats
        room.far[ended].close()
        assert room.take(form) == ([], [(silent, b""), (ended, None)])


@pytest.mark.parametrize("form", FORMS)
def test_large_input_from_one_client_does_not_starve_others(form):
    with Room(form, 3) as room:
        for number, far in room.far.items():
            far.setblocking(False)
            if number == max(room.far):
                far.sendall(b"last")
                continue
            far.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)
            with contextlib.suppress(BlockingIOError):
                far.send(b"x" * (1 << 20))
        _, others = room.take(form)
        assert [len(data) > 10_000 for _, data in others] == [True, True, False]
        assert others[-1][1] == b"last"


@pytest.mark.parametrize("form", FORMS)
def test_replies_are_sent_and_clients_needing_attention_are_returned(form):
    with Room(form, 5) as room:
        whole, slow, waiting, unclear, gone = room.seats.values()
        for seat in room.seats.values():
            seat.under_way = True
        waiting.waits, unclear.clear = True, False
        number, gone.socket = gone.socket, -1
        large = b"y" * (4 << 20)
        left = form.answer(list(room.seats.values()), [b"+1\r\n", large, b"+3\r\n", b"+4\r\n", b"+5\r\n"])
        assert not any(seat.under_way for seat in room.seats.values())
        (first, taken), *others = left
        assert first == 1
        assert 0 < taken < len(large)
        assert others == [(2, 4), (3, 0), (4, 0)]
        assert room.far[whole.socket].recv(99) == b"+1\r\n"
        assert room.far[slow.socket].recv(99) == large[:99]
        assert room.far[waiting.socket].recv(99) == b"+3\r\n"
        for one in (unclear.socket, number):
            room.far[one].setblocking(False)
            with pytest.raises(BlockingIOError):
                room.far[one].recv(1)


def test_reply_to_a_disconnected_client_does_not_raise():
    with Room(fast, 1) as room:
        (number,) = room.seats
        room.far[number].close()
        assert fast.answer(list(room.seats.values()), [b"+OK\r\n"]) == [(0, 0)]
