"""Runs the same random commands on raftkv's command handlers and on redis-server, and requires identical replies.

A failure message includes the seed. ``RAFTKV_DIFFERENTIAL_SEED=N`` runs only that seed.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from random import Random

import pytest

from raftkv.commands.registry import TABLE
from tests.differential.grammar import Group
from tests.differential.groups import GROUPS, NEWER_GROUPS
from tests.differential.harness import compare, oracle_ports
from tests.differential.oracles import REDIS_7, Oracle
from tests.differential.resp import Connection
from tests.repetition import scaled

SEEDS = {2: range(1), 3: range(3, 4)}
"""By protocol: the seeds for CI."""
TIERED_SEEDS = range(3, 4)
"""Those that also run with every value spilled after every command, as all seeds of ``make soak`` do."""
SOAK_SEEDS = range(scaled(15))
COMMANDS = 400

ALL_GROUPS = (*GROUPS, *NEWER_GROUPS)
every_group = pytest.mark.parametrize(
    "group", [pytest.param(group, id=group.name, marks=group.oracle.required) for group in ALL_GROUPS]
)


@pytest.fixture(scope="module")
def port_of(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Callable[[Oracle], int]]:
    with oracle_ports(tmp_path_factory.mktemp("redis")) as found:
        yield found


def _run(group: Group, port: int, seeds: range, proto: int, tiered_seeds: range) -> None:
    chosen = os.environ.get("RAFTKV_DIFFERENTIAL_SEED")
    connection = Connection(port)
    try:
        for seed in [int(chosen)] if chosen else seeds:
            commands = group.generate(Random(f"{group.name}/{seed}"), COMMANDS)
            compare(
                connection,
                commands,
                proto=proto,
                label=f"{group.name}, RESP{proto}, seed {seed}",
                tiered=seed in tiered_seeds,
                version=group.version,
            )
    finally:
        connection.close()


@pytest.mark.parametrize("proto", [2, 3])
@every_group
def test_replies_match_redis(group: Group, port_of: Callable[[Oracle], int], proto: int) -> None:
    _run(group, port_of(group.oracle), SEEDS[proto], proto, TIERED_SEEDS)


def _sized(prefix: bytes, count: int) -> list[bytes]:
    return [b"%s%d" % (prefix, number) for number in range(count)]


@REDIS_7.required
def test_encoding_thresholds_match_redis(port_of: Callable[[Oracle], int]) -> None:
    commands = [[b"SET", b"k%d" % length, b"x" * length] for length in (0, 20, 44, 45)]
    commands += [
        [b"SET", b"n" + text, text] for text in (b"0", b"-1", b"9223372036854775807", b"9223372036854775808", b"01")
    ]
    commands += [[b"SADD", b"ints%d" % count, *_sized(b"", count)] for count in (1, 512, 513)]
    commands += [[b"SADD", b"words", b"1", b"x"]]
    for count in (1, 128, 129, 512, 513):
        pairs = [word for member in _sized(b"m", count) for word in (b"1", member)]
        commands += [[b"ZADD", b"z%d" % count, *pairs], [b"HSET", b"h%d" % count, *pairs[:-2], b"last", b"x"]]
    for length in (64, 65):
        commands += [[b"ZADD", b"zl%d" % length, b"1", b"x" * length], [b"HSET", b"hl%d" % length, b"f", b"x" * length]]
        commands += [[b"HSET", b"hf%d" % length, b"x" * length, b"v"]]
    for count in (1, 1000):
        commands += [[b"RPUSH", b"l%d" % count, *_sized(b"e", count)]]
    commands += [[b"OBJECT", b"ENCODING", argv[1]] for argv in commands]
    connection = Connection(port_of(REDIS_7))
    compare(connection, commands, proto=2, label="encodings", tiered=True)
    connection.close()


@pytest.mark.soak
@pytest.mark.parametrize("proto", [2, 3])
@every_group
def test_replies_match_redis_soak(group: Group, port_of: Callable[[Oracle], int], proto: int) -> None:
    _run(group, port_of(group.oracle), SOAK_SEEDS, proto, SOAK_SEEDS)


def test_every_data_command_is_compared() -> None:
    """A command that appears in no template would have no differential coverage."""
    named = {template.split()[0] for group in ALL_GROUPS for template in group.templates}
    declared = {command.name for command in TABLE.values() if command.scope == "data" and not command.parent}
    not_in_redis, random = {"MDEL", "CINCR", "CDECR", "CINCRBY", "CGET"}, {"RANDOMKEY"}
    not_in_redis |= {"CLEAR", "DELETE", *(name for name in declared if name.startswith(("RAFT.", "JSON.")))}
    not_in_redis |= {
        name for name in declared if name.startswith(("TS.", "FT.", "HISTORY.", "BRANCH.", "HOOK.", "SCHEMA."))
    }
    not_in_redis |= {name for name in declared if name.startswith(("BF.", "CF.", "CMS.", "TOPK.", "TDIGEST."))}
    takes_redis_a_second = {"PFSELFTEST"}
    in_test_scripts = {"EVAL", "EVAL_RO", "EVALSHA_RO", "FCALL", "FCALL_RO", "FUNCTION"}
    assert declared - named == not_in_redis | random | takes_redis_a_second | in_test_scripts
