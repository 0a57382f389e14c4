"""Forked children read cold values through their parent, and a damaged tier ends the process."""

from __future__ import annotations

import errno
import os
import signal
import subprocess
import sys
from contextlib import closing

import pytest

from persistence import tier
from persistence.apply_progress import ApplyProgress
from persistence.tier import MIB, RocksEngine
from raftkv.server.disk import EXIT_DISK, share_with_children
from raftkv.store.cold import ColdStore, pack, read_through
from raftkv.util import forked
from tests.unit.persistence.test_tier import error_of, flip_bit, record, settled_table, wait_until


@pytest.fixture
def failures():
    return []


@pytest.fixture
def store(tmp_path, monkeypatch, failures):
    monkeypatch.setattr(tier, "MAINTENANCE_INTERVAL_S", 0.01)
    with closing(RocksEngine(tmp_path, "lz4", 2 * MIB)) as engine:
        store = ColdStore(engine, failures.append)
        stop = share_with_children(store, engine)
        yield store
        stop()
        wait_until(lambda: not engine.is_held)
    assert not forked.lenders


def spill(store, count, size=4096):
    stubs = []
    for start in range(0, count, 200):
        values = [pack(b"key", record(number, size)) for number in range(start, start + 200)]
        wait_until(lambda values=values: not error_of(lambda: stubs.extend(store.write(values))))
    return stubs


def check(stubs):
    for number, value in read_through(enumerate(stubs)):
        assert value == record(number)


def status_of(child):
    return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])


def start_paused(work):
    """Fork a child that waits before its work, and return it with the function that lets it go on."""
    waiting, go = os.pipe()
    child = forked.start("test", lambda: (os.read(waiting, 1), work()), {waiting})
    os.close(waiting)
    return child, lambda: os.close(go)


def test_a_child_reads_values_that_the_parent_has_freed_since_the_fork(store, failures):
    stubs = spill(store, 3000)
    child, resume = start_paused(lambda: check(stubs))
    stubs.clear()
    assert store.collect(5000) == 3000
    assert store.engine._records.dead_bytes == 0
    resume()
    assert (status_of(child), failures) == (0, [])
    wait_until(lambda: store.engine.disk_bytes < 1.1 * MIB)


def test_a_child_may_read_in_any_order_while_reading_ahead(store):
    stubs = spill(store, 3000)

    def work():
        for number, value in read_through(enumerate(stubs * 2)):
            assert value == record(number % 3000)
            if number % 100 == 0:
                other = number * 7 % 3000
                assert store.load([stubs[other]] * 2) == [record(other)] * 2

    assert status_of(forked.start("test", work)) == 0


@pytest.mark.extended
def test_a_request_larger_than_the_socket_buffers_does_not_deadlock(store):
    engine = store.engine
    wait_until(lambda: not error_of(engine.write, [(number, b"%d" % number) for number in range(100_000)]))

    def work():
        assert store.engine.read(range(100_000)) == [b"%d" % number for number in range(100_000)]

    assert status_of(forked.start("test", work)) == 0


def test_a_killed_child_releases_its_hold(store, failures):
    stubs = spill(store, 1000)

    def work():
        store.read_ahead([stub.record for stub in stubs])
        os.kill(os.getpid(), signal.SIGKILL)

    assert status_of(forked.start("test", work)) == -signal.SIGKILL
    wait_until(lambda: not store.engine.is_held)
    assert failures == []


def test_a_failed_fork_releases_its_hold(store, monkeypatch):
    def fail():
        raise OSError(errno.ENOMEM, "no memory")

    monkeypatch.setattr(os, "fork", fail)
    assert error_of(forked.start, "test", print) == errno.ENOMEM
    wait_until(lambda: not store.engine.is_held)


def test_closing_the_engine_fails_the_child_but_not_the_parent(store, failures):
    stubs = spill(store, 200)
    child, resume = start_paused(lambda: check(stubs))
    store.engine.close()
    resume()
    assert (status_of(child), failures) == (errno.ECONNRESET, [])


def test_damage_found_for_a_child_is_the_parents_failure(store, failures):
    stubs = spill(store, 1000)
    flip_bit(settled_table(store.engine))
    assert status_of(forked.start("test", lambda: check(stubs))) in (errno.ECONNRESET, errno.EPIPE)
    assert [error.errno for error in failures] == [errno.EIO]


def test_a_wrong_digest_found_by_a_child_is_the_parents_failure(store, failures):
    stubs = store.write([pack(b"key", record(0))._replace(digest=1)])
    assert status_of(forked.start("test", lambda: check(stubs))) == errno.EIO
    assert "does not match its digest" in str(*failures)


EXIT_WHILE_APPLYING = """
import itertools, sys, threading
from persistence.apply_progress import ApplyProgress
from raftkv.server.disk import exit_for_damaged_tier
from raftkv.server.telemetry import logs

logs.configure("info", "text")
progress = ApplyProgress.open(sys.argv[1])
progress.start(1)
threading.Thread(target=exit_for_damaged_tier, args=(OSError(5, "checksum mismatch"),)).start()
for index in itertools.count(2):
    progress.start(index)
"""


@pytest.mark.extended
def test_a_damaged_tier_ends_the_process_without_blaming_an_entry(tmp_path):
    command = [sys.executable, "-c", EXIT_WHILE_APPLYING, str(tmp_path)]
    ended = subprocess.run(command, check=False, capture_output=True, text=True, timeout=60)
    assert ended.returncode == EXIT_DISK
    assert "the disk tier failed" in ended.stderr
    assert "checksum mismatch" in ended.stderr
    assert ApplyProgress.open(str(tmp_path)).interrupted() == (0, None)
