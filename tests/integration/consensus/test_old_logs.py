"""Random logs from an older release replay with the same replies and state as they had in that release.

This fails if a change to a command's behaviour is not gated on a new cluster version.
"""

from __future__ import annotations

import json
import subprocess
import sys
from random import Random

import pytest

from raftkv.commands.registry import TABLE
from raftkv.machine.batch import PLAIN, TXN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode, encode_commands
from tests.differential.groups import GROUPS
from tests.golden.write import HERE, STAMP_MS
from tests.integration.releases import FIRST, SECOND, SUPPORTS
from tests.repetition import scaled

REPLAY = """
import json, sys
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode

found = []
for log in json.load(sys.stdin):
    machine = StateMachine()
    found.append([])
    for index, entry in enumerate(log, 1):
        try:
            found[-1].append([encode(machine.apply(index, bytes.fromhex(entry)), 3).hex(), machine.digest()[0]])
        except Exception:  # the release halted here, and acknowledged nothing more
            break
json.dump(found, sys.stdout)
"""
CALL = b"return redis.pcall(unpack(ARGV))"


def log_of(release, group, seed, length):
    """Generate a log as (commands, entry) pairs. For the second release, some commands are called from a script."""
    rng = Random(f"{release}/{group.name}/{seed}")
    released = json.loads((HERE / "commands.json").read_text(encoding="utf-8"))
    known = {*released[FIRST], *released[release]}
    log = []
    for number, argv in enumerate(group.generate(rng, length)):
        command = TABLE.get(argv[0].upper())
        if command is not None and command.subcommands:
            command = command.subcommands.get(b"".join(argv[1:2]).upper())
        if command is None or command.full_name not in known:
            continue  # that release rejected the command before logging it
        commands = [[b"EVAL", CALL, b"0", *argv] if release == SECOND and rng.random() < 0.2 else argv]
        body = encode_group(Group(rng.choice((PLAIN, TXN)), 0, 1, encode_commands(commands)))
        log.append((commands, header(STAMP_MS + 100 * number, SUPPORTS[release]) + body))
    return log


@pytest.mark.parametrize("release", [FIRST, SECOND])
@pytest.mark.parametrize(("seeds", "length"), [(1, 200), pytest.param(scaled(1), 1000, marks=pytest.mark.soak)])
def test_a_log_replays_as_its_release_applied_it(releases, release, seeds, length):
    logs = [log_of(release, group, seed, length) for group in GROUPS for seed in range(seeds)]
    given = json.dumps([[entry.hex() for _, entry in log] for log in logs])
    ran = subprocess.run(
        [sys.executable, "-c", REPLAY],
        cwd=releases.tree(release),
        input=given,
        capture_output=True,
        text=True,
        check=True,
    )
    outcomes = json.loads(ran.stdout)
    assert sum(map(len, outcomes)) > 0.9 * sum(map(len, logs))
    for log, acknowledged in zip(logs, outcomes, strict=True):
        machine = StateMachine()
        machine.native_locks = release == FIRST
        for index, ((commands, entry), (reply, digest)) in enumerate(zip(log, acknowledged, strict=False), 1):
            now = (encode(machine.apply(index, entry), 3), machine.digest()[0])
            if now != (bytes.fromhex(reply), digest):  # not an assert: pytest takes minutes to diff long replies
                pytest.fail(
                    f"{commands!r:.300} gave {bytes.fromhex(reply)!r:.300}, {digest}; now {now[0]!r:.300}, {now[1]}"
                )
