"""Below cluster version 11, the client's node refuses requests whose cold values would not fit in memory."""

import pytest

from raftkv.machine.batch import TXN, Group
from raftkv.machine.shards.transaction_orders import Commit, Decide, Part, Prepare, TransactionId, transaction_group
from raftkv.machine.transactions import ALL_OR_NOTHING
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state.requests import PendingGroup
from raftkv.server.writes.screening import screen_cold_values
from raftkv.versions import V10
from tests.unit.cold_values import LONG, spill
from tests.unit.history.command_node import Node


def test_the_writes_of_a_plugin_call_may_load_more_than_one_command_may():
    node = Node()
    node.apply(*(f"SET k{number} {LONG}" for number in range(10)))
    spill(node.machine.keyspace).request_bytes_max = 5 * len(LONG)
    commands = [*([b"APPEND", b"k%d" % number, b"x"] for number in range(10)), [ALL_OR_NOTHING]]
    request = PendingGroup(Group(TXN, 0, len(commands), encode_commands(commands)), commands, 2, print)
    assert screen_cold_values(request, node.machine, V10) == [request]


ATTEMPT = TransactionId(b"origin", 1, 0)
MGET = [b"MGET", *(b"k%d" % number for number in range(10))]
GETS = [[b"SELECT", b"1"], *([b"GET", key] for key in MGET[1:])]


@pytest.mark.parametrize(
    "group",
    [
        transaction_group(Prepare(ATTEMPT, 0, Part(1, [MGET]), 2, 1, 0)),
        transaction_group(Decide(ATTEMPT, 0, Part(0, GETS), 2, (), b"")),
        Group(TXN, 0, len(GETS), encode_commands(GETS)),
    ],
    ids=["prepare", "decide", "multi"],
)
def test_a_transaction_cannot_load_too_many_cold_values_of_any_database(group):
    node, errors = Node(), []
    node.apply(*(line for number in range(10) for line in (f"SET k{number} {LONG}", f"MOVE k{number} 1")))
    spill(node.machine.keyspace).request_bytes_max = 5 * len(LONG)
    assert not screen_cold_values(
        PendingGroup(group, GETS, 2, lambda _, error: errors.append(error)), node.machine, V10
    )
    assert "from the disk tier" in errors[0].message
    commit = PendingGroup(transaction_group(Commit(ATTEMPT)), [], 2, print)
    assert screen_cold_values(commit, node.machine, V10) == [commit]
