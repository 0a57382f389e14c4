"""The proxy divides a shared batch by the shard that each client needs."""

from array import array
from types import SimpleNamespace

import pytest

from raftkv.fast.plain import WRITE
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import SharedBatch
from raftkv.server.proxy.pipelines import by_shard
from raftkv.store.placement import Placement
from raftkv.store.slots import SLOTS


def divide(*rows, is_eventual=False):
    """Return the numbers of the rows for each shard. Shard 4 has the key b, and shard 7 has a."""
    owners = array("H", [4] * (SLOTS // 2) + [7] * (SLOTS // 2))
    router = SimpleNamespace(
        owners=owners, placement_in=lambda _db: Placement(), starts_on_shard_0=lambda _db: is_eventual
    )
    commands = [[command.encode().split() for command in row.split(";")] for row in rows]
    encoded = [*map(encode_commands, commands)]
    found = (0, 2), [*range(len(rows))], encoded, [*map(len, commands)], WRITE, {}
    parts = dict(by_shard(router, SharedBatch(found, 1000, SimpleNamespace(bytes_in=0))))
    for part in parts.values():
        assert part.raw == b"".join(encoded[at] for at in part.socket_states)
        assert part.sizes == [len(commands[at]) for at in part.socket_states]
    return {shard: part.socket_states for shard, part in parts.items()}


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        (["INCR a", "INCR a; GET a"], {7: [0, 1]}),
        (["INCR a", "INCR b; GET b", "INCR a; INCR b; GET a", "INCR b", "INCR a"], {7: [0, 4], 4: [1, 3], None: [2]}),
        (["INCR a", "MSET a 1 b 2"], {None: [0, 1]}),
    ],
)
def test_a_row_goes_to_the_batch_of_its_only_shard(rows, expected):
    assert divide(*rows) == expected


def test_the_keys_of_an_eventual_database_have_no_owner():
    assert divide("INCR a", "INCR b", is_eventual=True) == {None: [0, 1]}
