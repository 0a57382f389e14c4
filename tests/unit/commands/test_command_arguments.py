"""Tries every boundary value at every argument position of every data command. The fuzzer would need days to do so by
chance. CI tries a third of the values at each position, and the soak all.
"""

from __future__ import annotations

import tracemalloc
from random import Random

import pytest

from chaos.fuzz import arguments, fixtures
from chaos.fuzz.calls import Generator, bounded, data_commands
from chaos.fuzz.checks import check_replies
from chaos.fuzz.single import CheckedKeyspace
from raftkv.commands.random_draws import REPEATED_BYTES_MAX, REPEATS_MAX
from raftkv.protocol.encoder import encode
from tests.repetition import scaled

LONG = 1 << 20
BYTES_MAX = 48 << 20
"""The most that one call may allocate when no argument is longer than LONG."""
every_command = pytest.mark.parametrize("command", data_commands(), ids=lambda item: item.full_name)


@pytest.fixture(scope="module")
def checked():
    checked = CheckedKeyspace()
    checked.keyspace.now_ms = arguments.START_MS
    return checked


def set_up(checked, command):
    checked.keyspace.databases[0].delete_all(list(checked.keyspace[0].keys()))
    for some in (
        *fixtures.SMALL,
        fixtures.DEFINITIONS if command.group in {"scripting", "json", "search", "raft"} else (),
    ):
        for argv in some:
            checked.call(0, 1, argv)


def variants(checked, command, seed, replacements, step=1):
    """Yield a well-formed call with each replacement at each position, resetting the keys for each position.

    With a ``step``, each position gets only every n-th replacement, and its neighbours get the others.
    """
    generator = Generator(Random(f"{command.full_name}/{seed}"))
    generator.boundary_share = 0
    call = generator.well_formed(command)
    for at in range(len(command.full_name.split()), len(call)):
        if words := replacements[(len(command.full_name) + at) % step :: step]:
            set_up(checked, command)
            yield from (bounded(command, [*call[:at], word, *call[at + 1 :]]) for word in words)


def try_every_argument(checked, command, seed, step=1):
    for argv in variants(checked, command, seed, [*dict.fromkeys(arguments.ANY)], step):
        check_replies(encode(checked.call(0, 1, argv), 3))


@pytest.mark.extended
@every_command
def test_any_argument_is_handled_at_any_position(checked, command):
    try_every_argument(checked, command, 0, step=3)


@pytest.mark.soak
@every_command
def test_any_argument_is_handled_at_any_position_soak(checked, command):
    for seed in range(1 + scaled(2)):
        try_every_argument(checked, command, seed)


@pytest.mark.extended
@pytest.mark.parametrize(("each", "step"), [(1, 3), pytest.param(len(arguments.COSTLY), 1, marks=pytest.mark.soak)])
def test_allocation_of_a_call_is_bounded_by_its_inputs(checked, each, step):
    rng = Random(1)
    for command in data_commands():
        for argv in variants(checked, command, 0, rng.sample(arguments.COSTLY, each), step):
            tracemalloc.start()
            try:
                encode(checked.call(0, 1, argv), 3)
                _, peak = tracemalloc.get_traced_memory()
            finally:
                tracemalloc.stop()
            assert peak < BYTES_MAX, [word[:20] for word in argv]


@pytest.mark.parametrize(
    ("fill", "draw"),
    [
        (b"SADD key %b", b"SRANDMEMBER key %d"),
        (b"HSET key %b 1", b"HRANDFIELD key %d"),
        (b"HSET key f %b", b"HRANDFIELD key %d WITHVALUES"),
        (b"ZADD key 1 %b", b"ZRANDMEMBER key %d WITHSCORES"),
    ],
)
def test_repeated_draws_of_long_members_are_bounded(fill: bytes, draw: bytes) -> None:
    checked = CheckedKeyspace()
    checked.call(0, 1, (fill % (b"w" * LONG)).split())
    most = REPEATED_BYTES_MAX // LONG
    assert len(checked.call(0, 2, (draw % -most).split())) == most
    assert str(checked.call(0, 3, (draw % -(most + 1)).split())) == "ERR value is out of range"
    assert str(checked.call(0, 4, (draw % -(REPEATS_MAX + 1)).split())) == "ERR value is out of range"
