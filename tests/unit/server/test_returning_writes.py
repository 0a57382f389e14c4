"""The screening of transactions knows every write whose reply can keep a cold value in memory."""

import re
from itertools import chain
from random import Random

import pytest

from chaos.fuzz import fixtures
from chaos.fuzz.calls import Generator, data_commands
from raftkv.server.writes.screening import RETURNING_WRITES
from tests.unit.history.command_node import Node

NUMBERS = re.compile(rb"[-+.,e\d\[\]]*|-?inf|true|false|.*null.*")
"""Numbers, stream IDs and the results of JSON's arithmetic."""
ARRAYS = [[b"JSON.SET", key, b"$.a", b'["s","s","s"]'] for key in (b"json", b"j2")]
"""The arrays of the fixtures end in null, so JSON.ARRPOP would rarely return text."""


def has_text(reply):
    if isinstance(reply, dict):
        return has_text([*reply.values()])
    if isinstance(reply, list | tuple | set):
        return any(map(has_text, reply))
    return isinstance(reply, bytes) and not NUMBERS.fullmatch(reply)


@pytest.mark.extended
def test_every_write_that_replies_with_stored_data_is_listed():
    found = set()
    writes = [command for command in data_commands() if command.write and command.group != "scripting"]
    for command in writes:
        if command.keys[0] or command.key_finder:
            node, generator = Node(), Generator(Random(command.full_name), extended=False)
            for _ in range(30):
                node.apply(*chain(*fixtures.SMALL, fixtures.PROBABILISTIC), *ARRAYS)
                if has_text(node.apply(*[generator.well_formed(command) for _ in range(10)])):
                    found.add(command.name)
                    break
    assert found == RETURNING_WRITES
