"""Scripts in eventual databases run on the node that receives them, and their effects replicate like commands."""

from __future__ import annotations

from raftkv.errors import CommandError
from tests.unit.eventual.eventual_nodes import Node, WallClock

SCRIPT = """
redis.call('INCRBY', KEYS[1], ARGV[1])
redis.call('SADD', KEYS[2], ARGV[1])
return redis.call('GET', KEYS[1])"""


def test_increments_from_scripts_are_summed() -> None:
    wall = WallClock()
    node, two = Node(wall, 1), Node(wall, 2)
    assert node.run("EVAL", SCRIPT, 2, "n", "seen", 2) == b"2"
    assert two.run("EVAL", SCRIPT, 2, "n", "seen", 3) == b"3"
    node.replicate_from(two)
    two.replicate_from(node)
    assert node.content() == two.content()
    assert node.content()[b"n"][0] == ("string", b"5")
    assert node.content()[b"seen"][0] == ("set", [b"2", b"3"])


def test_script_cannot_run_commands_that_its_database_refuses() -> None:
    node = Node(WallClock(), 1, strict=True)
    for script, message in {
        "return redis.call('SET', 'lock', 1, 'NX')": "cannot check its condition on all nodes",
        "return redis.call('MOVE', 'k', 0)": "cannot move data",
        "return redis.call('SELECT', 0)": "a script cannot leave it",
    }.items():
        reply = node.run("EVAL", script, 0)
        assert isinstance(reply, CommandError)
        assert message in str(reply)
    assert "linearizable" in str(node.run("FUNCTION", "LOAD", "#!lua name=x\n"))
    assert "linearizable" in str(node.run("FCALL", "f", 0))
