"""A huge transaction is encoded and parsed in chunks, so that no single call into C holds the GIL for long."""

from __future__ import annotations

import tracemalloc

import pytest

from raftkv import fast
from raftkv.errors import ProtocolError
from raftkv.protocol import parser
from raftkv.protocol.encoder import encode_command, encode_commands
from raftkv.util.chunking import CHUNK_SIZE

COMMANDS = [[b"SET", b"%d" % number, b"v"] for number in range(10)]


@pytest.mark.parametrize("copies", [400, CHUNK_SIZE // 10])
def test_many_commands_are_not_joined_in_one_call(copies):
    """The scratch memory of a join, 80 bytes per part, shows how many parts it was given."""
    commands = COMMANDS * copies
    tracemalloc.start()
    try:
        data = encode_commands(commands)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert data == b"".join(map(encode_command, COMMANDS)) * copies
    assert peak < 10 * len(data)


@pytest.mark.parametrize("most", [0, 2, 3, 4, 9, 10, 11])
@pytest.mark.parametrize("rest", [b"", b"*1\r\n$3\r\nGE"])
def test_parsing_in_chunks_gives_the_same_result_as_one_call(monkeypatch, most, rest):
    data, sizes = encode_commands(COMMANDS) + rest, []

    def parse(*arguments):
        commands, end = fast.parse(*arguments)
        sizes.append(len(commands))
        return commands, end

    monkeypatch.setattr(parser, "CHUNK_SIZE", 3)
    monkeypatch.setattr(parser, "parse", parse)
    assert parser.parse_in_chunks(memoryview(data), most) == fast.parse(data, 0, most, len(data), len(data))
    assert max(sizes) <= 3


def test_an_incomplete_command_after_the_first_chunk_is_an_error(monkeypatch):
    monkeypatch.setattr(parser, "CHUNK_SIZE", 3)
    assert parser.parse_commands(encode_commands(COMMANDS)) == COMMANDS
    with pytest.raises(ProtocolError):
        parser.parse_commands(encode_commands(COMMANDS)[:-1])
