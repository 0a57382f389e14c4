"""The leader refuses requests whose cold values would not fit in memory."""

from raftkv.machine.batch import TXN, Group
from raftkv.machine.transactions import ALL_OR_NOTHING
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state.requests import PendingGroup
from raftkv.server.writes.screening import screen_cold_values
from tests.unit.cold_values import LONG, spill
from tests.unit.history.command_node import Node


def test_the_writes_of_a_plugin_call_may_load_more_than_one_command_may():
    node = Node()
    node.apply(*(f"SET k{number} {LONG}" for number in range(10)))
    spill(node.machine.keyspace).request_bytes_max = 5 * len(LONG)
    commands = [*([b"APPEND", b"k%d" % number, b"x"] for number in range(10)), [ALL_OR_NOTHING]]
    request = PendingGroup(Group(TXN, 0, len(commands), encode_commands(commands)), commands, 2, print)
    assert screen_cold_values(request, node.machine) == [request]
