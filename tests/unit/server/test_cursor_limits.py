"""The ownership, expiry and limits of cursors."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftkv.config import Settings
from raftkv.errors import CommandError
from raftkv.server.memory.cursors import USER_CURSORS_MAX, Cursors


@pytest.fixture
def node():
    node = SimpleNamespace(now=0.0, memory=SimpleNamespace(limit=0, tier_limit=0, cursor_bytes=0))
    node.cursors = Cursors(Settings(), node.memory, lambda: node.now)
    return node


def test_pages_free_their_memory(node):
    number = node.cursors.open_cursor("ann", 9, [b"a", b"b", b"c", b"d"], 1, 1000)
    before = node.memory.cursor_bytes
    assert node.cursors.read("ann", number, None) == (9, [b"a"], number)
    assert 0 < node.memory.cursor_bytes < before
    assert node.cursors.read("ann", number, 2) == (9, [b"b", b"c"], number)
    assert node.cursors.read("ann", number, None) == (9, [b"d"], 0)
    assert node.memory.cursor_bytes == 0


def test_only_the_owner_finds_a_cursor_until_it_has_been_idle(node):
    number = node.cursors.open_cursor("ann", 9, [b"a"] * 9, 1, 1000)
    with pytest.raises(CommandError, match="not found"):
        node.cursors.read("bob", number, None)
    with pytest.raises(CommandError, match="does not exist"):
        node.cursors.delete("bob", number)
    for _ in range(3):
        node.now += 0.9
        assert node.cursors.read("ann", number, None)[2] == number
    node.now += 1.1
    with pytest.raises(CommandError, match="not found"):
        node.cursors.read("ann", number, None)
    node.cursors.step()
    assert node.memory.cursor_bytes == 0


def test_limits(node):
    for _ in range(USER_CURSORS_MAX):
        node.cursors.open_cursor("ann", 1, [b"a"], 1, 1000)
    with pytest.raises(CommandError, match="Too many cursors"):
        node.cursors.open_cursor("ann", 1, [b"a"], 1, 1000)
    node.memory.limit = 8_000_000
    assert node.cursors.open_cursor("bob", 1, [bytes(600_000)], 1, 1000)
    with pytest.raises(CommandError, match="left for cursors"):
        node.cursors.open_cursor("bob", 1, [bytes(600_000)], 1, 1000)
