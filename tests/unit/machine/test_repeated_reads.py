"""A request that reads one collection many times does not hold a copy of it for each reply."""

from __future__ import annotations

import tracemalloc

import pytest

from raftkv.commands.registry import Context
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode, encode_commands
from raftkv.versions import LATEST
from tests.repetition import each_once

ELEMENTS = [b"%0200d" % number for number in range(1000)]
REPEATS = 60
PAIRS = [word for element in ELEMENTS for word in (b"1", element)]
READS = {
    "LRANGE k 0 -1": [b"RPUSH", b"k", *ELEMENTS],
    "SMEMBERS k": [b"SADD", b"k", *ELEMENTS],
    "SSCAN k 0 COUNT 5000": [b"SADD", b"k", *ELEMENTS],
    "HGETALL k": [b"HSET", b"k", *PAIRS[::-1]],
    "ZRANGE k 0 -1 WITHSCORES": [b"ZADD", b"k", *PAIRS],
}


def apply(machine, kind, commands):
    entry = header(1000, LATEST) + encode_group(Group(kind, 0, len(commands), encode_commands(commands)))
    return machine.apply(machine.index + 1, entry)[0]


def run_directly(machine, commands):
    return machine.runner.run(Context(machine.keyspace), commands)


@pytest.mark.extended
@each_once(read=READS, run=[lambda machine, commands: apply(machine, TXN, commands), run_directly])
def test_the_replies_share_their_elements(read, run):
    machine, argv = StateMachine(), read.encode().split()
    apply(machine, PLAIN, [READS[read]])
    (expected,) = run_directly(machine, [argv])
    tracemalloc.start()
    try:
        replies = run(machine, [argv] * REPEATS)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert len(replies) == REPEATS
    assert encode(replies[-1], 3) == encode(expected, 3)
    assert peak < 0.7 * REPEATS * sum(map(len, ELEMENTS))
