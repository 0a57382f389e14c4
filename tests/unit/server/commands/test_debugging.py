"""DEBUG, LOLWUT, and the alternatives suggested for unsupported Redis commands."""

from __future__ import annotations

import time

import pytest

from raftkv.commands.registry import TABLE, lookup
from raftkv.commands.unsupported import UNSUPPORTED
from raftkv.errors import CommandError


@pytest.mark.parametrize("proto", [2, 3])
@pytest.mark.parametrize(
    ("kind", "reply"),
    [
        ("string", b"Hello World"),
        ("INTEGER", 12345),
        ("double", 3.141),
        ("null", None),
        ("array", [0, 1, 2]),
        ("true", True),
    ],
)
def test_replies_of_each_type(server, kind, reply, proto):
    server.client.proto = proto
    assert server.line(f"DEBUG PROTOCOL {kind}") == reply


def test_sleep_delays_its_reply(server):
    started = time.monotonic()
    assert server.line("DEBUG SLEEP 0.05") == "OK"
    assert time.monotonic() - started >= 0.05


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("DEBUG SLEEP -1", "seconds must be between 0 and 3600"),
        ("DEBUG SLEEP x", "value is not a valid float"),
        ("DEBUG PROTOCOL nope", "Wrong protocol type name"),
        ("DEBUG JMAP", "DEBUG supports only SLEEP, PROTOCOL and HELP"),
        ("LATENCY GRAPH fork", "No samples available for event 'fork'"),
        ("LOLWUT VERSION x", "value is not an integer or out of range"),
        ("LOLWUT x", "syntax error"),
    ],
)
def test_refusals(server, line, error):
    with pytest.raises(CommandError, match=error):
        server.line(line)


def test_lolwut_shows_the_version(server):
    drawn = server.line("LOLWUT VERSION 5").text.decode()
    assert drawn.count("*") == 3**4
    assert "raftkv ver. " in drawn


@pytest.mark.parametrize("name", UNSUPPORTED)
def test_unsupported_command_names_an_alternative(name):
    words = name.lower().encode().split()
    container = TABLE.get(words[0])
    assert container is None or words[1] not in container.subcommands
    with pytest.raises(CommandError) as found:
        lookup([*words, b"x"])
    assert str(found.value).startswith("ERR unknown ")
    assert str(found.value).endswith(UNSUPPORTED[name])
