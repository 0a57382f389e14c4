"""A log is never silently replayed with other arithmetic than it depends on, and moves freely if it depends on none."""

from __future__ import annotations

import os
import platform
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from chaos.disk import Disk
from persistence.directory import DataDirectory
from persistence.entries import ArchivedEntry
from persistence.files import OsFiles
from persistence.wal import Log
from raftkv.access.scripts import ALL_RULES, AS
from raftkv.commands.scripts.arithmetic import X86_OPERATORS, Fingerprint, fingerprint
from raftkv.errors import RaftKVError
from raftkv.machine.batch import PLAIN, Group, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.offline import arithmetic, replay
from raftkv.offline.points import from_archive, from_directory
from raftkv.protocol.encoder import encode_command
from raftkv.server.disk.arithmetic import check_directory
from raftkv.versions import V10, V11
from tests.unit.offline.test_points import archived

X86, ARM = Fingerprint(X86_OPERATORS, "e8383855"), Fingerprint("aefdc055", "e8383855")
WITHOUT_FMA = X86._replace(library="7c7eeaae")
SCRIPT = (b"eVal", b"return redis.call('SET', 'key', 10 % 3)", b"0")
LIBRARY = b"#!lua name=hooks\nredis.register_function('accept', function() return true end)"
IS_X86_GLIBC = (platform.machine(), platform.libc_ver()[0]) == ("x86_64", "glibc")


def entry(version, *argv):
    return header(1000, version) + encode_group(Group(PLAIN, 0, 1, encode_command(argv)))


class Node:
    def __init__(self, directory, log, monkeypatch):
        self.directory, self.log, self._monkeypatch = directory, log, monkeypatch
        self.machine, self.file = StateMachine(), Path(directory.path) / "arithmetic"

    def append(self, version, *argv):
        self.log.append(self.log.last_index + 1, 1, entry(version, *argv))

    def start_on(self, machine, snapshot_index=0):
        """Return the reasons of the warnings."""
        self._monkeypatch.setattr(arithmetic, "fingerprint", lambda: machine)
        report = Mock()
        check_directory(self.directory, self.log, self.machine, snapshot_index, report)
        return [call.kwargs["reason"] for call in report.warning.call_args_list]


@pytest.fixture
def node(tmp_path, monkeypatch):
    directory = DataDirectory.open(str(tmp_path / "data"), node_id="n1", cluster_id="c", new_disk_id="d")
    with directory, Log.open(directory.log_path) as log:
        node = Node(directory, log, monkeypatch)
        node.start_on(X86)
        yield node


def test_a_log_that_depends_on_no_machine_moves_both_ways(node):
    node.append(V10, *SCRIPT)
    node.append(V10, b"SET", b"retrieval", b"evaluated")
    node.append(V11, *SCRIPT)
    assert node.start_on(ARM, snapshot_index=1) == []
    assert node.file.read_bytes() == b"1 aefdc055-e8383855\n"
    assert node.start_on(X86, snapshot_index=1) == []


@pytest.mark.parametrize(
    "argv", [SCRIPT, (b"EVALSHA", b"0" * 40, b"0"), (AS, ALL_RULES, b"user", b"FCALL", b"f", b"0"), (b"HOOK.ADD", b"h")]
)
def test_an_old_script_is_not_replayed_on_another_architecture_until_the_operator_accepts_that(node, argv):
    node.append(V10, b"SET", b"key", b"value")
    node.append(V10, *argv)
    for _ in range(2):
        with pytest.raises(
            RaftKVError, match=r"entry 2 of .* another processor architecture .* SAVE .* delete .*/arith"
        ):
            node.start_on(ARM)
    assert node.start_on(X86) == []
    node.file.unlink()
    assert "does not say" in node.start_on(ARM)[0]
    assert node.start_on(ARM) == []


def test_any_old_entry_may_run_a_hook_of_the_snapshot(node):
    node.machine.apply(1, entry(V10, b"FUNCTION", b"LOAD", LIBRARY))
    node.machine.apply(2, entry(V10, AS, ALL_RULES, b"user", b"HOOK.ADD", b"hook", b"*", b"CHECK", b"accept"))
    node.append(V10, b"SET", b"key", b"value")
    with pytest.raises(RaftKVError, match="entry 1 of"):
        node.start_on(ARM)


def test_another_c_library_is_reported_and_locks_nobody_out(node):
    node.append(V10, *SCRIPT)
    assert "another C library" in node.start_on(WITHOUT_FMA)[0]


@pytest.mark.parametrize("content", [None, b"", b"2 a later format\n", b"\xff"])
def test_a_directory_without_a_readable_fingerprint_opens(node, content):
    node.append(V10, *SCRIPT)
    node.file.unlink() if content is None else node.file.write_bytes(content)
    assert node.start_on(X86) == []
    assert node.file.read_bytes() == b"1 6485d92f-e8383855\n"


def test_a_node_starts_if_the_fingerprint_cannot_be_written(node, monkeypatch):
    monkeypatch.setattr(arithmetic, "write_file", Mock(side_effect=OSError(28, "No space left on device")))
    assert node.start_on(ARM) == ["No space left on device"]


def test_offline_tools_warn(node, monkeypatch):
    node.append(V10, *SCRIPT)
    node.log.sync()
    monkeypatch.setattr(arithmetic, "fingerprint", lambda: ARM)
    assert "another processor architecture" in from_directory(node.directory, OsFiles()).warnings[-1]


@pytest.mark.parametrize(("version", "bases", "count"), [(V10, (), 1), (V10, (3,), 0), (V11, (), 0)])
def test_a_restore_warns_once_if_it_replays_old_scripts_from_an_archive(version, bases, count):
    commands, disk = [(b"SET", b"key", b"0"), SCRIPT, SCRIPT, (b"INCR", b"key")], Disk()
    entries = [ArchivedEntry(index, 1, 1000, entry(version, *argv)) for index, argv in enumerate(commands, 1)]
    archived(disk, entries, (), bases)
    point = from_archive("/archive", files=disk)
    assert point.machine.keyspace[0].raw(b"key") == b"2"
    assert [text.partition(" may run a script")[0] for text in point.warnings] == ["entry 2 of /archive"] * count


@pytest.mark.parametrize(("machine", "version"), [(ARM, V10), (ARM, V11), (X86, V10)])
def test_old_scripts_are_replayed_for_a_watch_only_on_x86(monkeypatch, machine, version):
    monkeypatch.setattr(arithmetic, "fingerprint", lambda: machine)
    monkeypatch.setattr(replay, "gc", Mock())
    request, parent = replay.ReplayRequest((0, b"", b""), 1, 1, [], {}, is_added_shard=False, tier=None), Mock()
    is_refused = (machine, version) == (ARM, V10)
    with pytest.raises(RaftKVError, match="use a member on x86-64") if is_refused else nullcontext():
        replay._replay(parent, request, iter([(1, entry(version, *SCRIPT))]))
    assert parent.sendall.called != is_refused


def test_the_probes_of_operators_tell_x86_from_arm():
    assert fingerprint().operators == X86_OPERATORS or not IS_X86_GLIBC
    assert fingerprint().operators != X86_OPERATORS or platform.machine() == "x86_64"


def test_the_fingerprint_shows_whether_the_c_library_uses_fma():
    has_fma = IS_X86_GLIBC and "fma" in Path("/proc/cpuinfo").read_text(encoding="utf-8").split()
    code = "from raftkv.commands.scripts.arithmetic import fingerprint; print(*fingerprint())"
    environment = os.environ | {"GLIBC_TUNABLES": "glibc.cpu.hwcaps=-FMA,-FMA4,-AVX2"}
    operators, library = subprocess.check_output([sys.executable, "-c", code], env=environment, text=True).split()
    assert operators == fingerprint().operators
    assert library != fingerprint().library or not has_fma
