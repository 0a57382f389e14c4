"""Compares the errors of the commands that define search indexes, and the layout of FT.INFO, with Redis Stack."""

from __future__ import annotations

from contextlib import closing
from io import BytesIO

import pytest

from raftkv.protocol.encoder import encode
from tests.differential.harness import redis_server
from tests.differential.oracles import REDIS_STACK
from tests.differential.resp import Connection, read
from tests.unit.commands.index_definitions import ERRORS, FULL, SETUP
from tests.unit.commands.json_nodes import Node, to_argv

pytestmark = REDIS_STACK.required

NOT_IN_REDIS_STACK = {b"indexes_all", b"ef_runtime", b"background indexing status", b"index_format"}
MEASURED = (b"_mb", b"_time")


@pytest.fixture(params=[2, 3])
def ask(request, tmp_path):
    """A function that returns the replies of raftkv and of Redis to a command."""
    node = Node()
    with redis_server(tmp_path, REDIS_STACK) as port, closing(Connection(port)) as redis:
        redis.request([to_argv(f"HELLO {request.param}")])
        yield lambda line: (read(BytesIO(encode(node(line), request.param))), *redis.request([to_argv(line)]))


def comparable(reply):
    """Return a reply without the fields that differ by release, and with only the type of each measurement."""
    kind, content = reply
    if kind not in ("array", "map", "set"):
        text = content.encode() if isinstance(content, str) else content
        return "string" if kind in ("simple", "bulk") else kind, repr(text) if kind == "double" else text
    items, found = iter([item for pair in content for item in pair] if kind == "map" else content), []
    for item in map(comparable, items):
        name = item[1] if item[0] == "string" else b""
        if name in NOT_IN_REDIS_STACK:
            next(items)
        elif name.endswith(MEASURED) or name in (b"number_of_uses", b"index_capacity"):
            found += [item, comparable(next(items))[0]]
        else:
            found.append(item)
    return kind, found


def test_errors(ask):
    for line in (*SETUP, *ERRORS):
        ours, theirs = ask(line)
        assert ours == theirs, line


def test_descriptions(ask):
    lines = (FULL, "FT.INFO full", *SETUP, "FT.SYNUPDATE idx one Boy", "FT.SYNDUMP other", "HSET a g 'X, y'")
    for line in (*lines, "FT.TAGVALS idx g"):
        ours, theirs = map(comparable, ask(line))
        assert ours == theirs, line
