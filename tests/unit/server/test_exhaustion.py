"""A lack of memory or file descriptors is never reported as damage."""

from __future__ import annotations

import errno
import os
from contextlib import closing
from functools import partial
from unittest.mock import Mock

import pytest
import zstandard

from persistence import tier
from persistence.errors import LogFailedError
from persistence.snapshot_codecs import ZstdDecoder
from raftkv.config import Settings
from raftkv.documents.document import Document
from raftkv.server import start
from raftkv.server.disk import failure, monitor
from raftkv.server.process import ClientSupervisor, client_supervisor
from raftkv.store.cold import ColdStore, pack


@pytest.fixture
def engine(tmp_path):
    with closing(tier.RocksEngine(tmp_path / "tier")) as made:
        yield made


def test_a_cold_value_that_did_not_fit_can_be_loaded_later(engine, monkeypatch):
    store = ColdStore(engine, Mock())
    stubs = store.write([pack(b"k", Document.of([1]))])
    for broken in (
        (Document, "unpack", Mock(side_effect=MemoryError)),
        (engine, "_db", Mock(wraps=engine._db, get=Mock(side_effect=MemoryError))),
    ):
        with monkeypatch.context() as patch:
            patch.setattr(*broken)
            with pytest.raises(MemoryError):
                store.load(stubs)
    assert store.load(stubs)[0].text() == b"[1]"
    store.on_failure.assert_not_called()


def test_the_tier_reports_a_lack_of_descriptors(engine):
    refuse = Mock(side_effect=Exception(f"IO error: While open a file: 7.sst: {os.strerror(errno.EMFILE)}"))
    engine._db = Mock(wraps=engine._db, get=refuse, write=refuse)
    for call in (partial(engine.read, [1]), partial(engine.write, [(1, b"v")])) * 2:
        with pytest.raises(OSError, match="cannot be used") as raised:
            call()
        assert raised.value.errno == errno.EMFILE
        engine._thread.join(10)


def test_zstd_without_memory_finds_no_damage():
    refuse = Mock(side_effect=zstandard.ZstdError("zstd decompressor error: Allocation error : not enough memory"))
    decoder = ZstdDecoder()
    decoder._stream = decoder._context = Mock(decompress=refuse, stream_reader=refuse)
    for pieces in (decoder.decode(b"body"), decoder.decode_all(Mock())):
        with pytest.raises(MemoryError):
            next(pieces)


@pytest.mark.parametrize(
    "report",
    [failure.exit_for_damaged_tier, partial(monitor.DiskMonitor._on_log_failed, Mock()), partial(start._refuse, "")],
    ids=["tier", "log", "start"],
)
@pytest.mark.parametrize(
    ("cause", "name"), [(MemoryError(), "memory"), (OSError(errno.EMFILE, ""), "file descriptors")]
)
def test_a_fatal_error_names_what_ran_out(monkeypatch, report, cause, name):
    monkeypatch.setattr(failure, "exit_at_once", Mock(side_effect=SystemExit))
    monkeypatch.setattr(monitor, "schedule_exit", Mock())
    error = LogFailedError()
    error.__cause__ = cause
    with pytest.raises(SystemExit):
        report(error)
    message, code = failure.exit_at_once.call_args.args
    assert f"ran out of {name}" in message
    assert code == failure.EXIT_EXHAUSTED


@pytest.mark.parametrize(("files", "beside_the_tier"), [(10_000, 2000), (2050, 1950)])
def test_clients_leave_the_tier_its_descriptors(tmp_path, monkeypatch, files, beside_the_tier):
    monkeypatch.setattr(client_supervisor, "clients_possible", partial(min, files))
    monkeypatch.setattr(tier, "OPEN_FILES_MAX", 100)
    monkeypatch.setattr(tier, "_file_limits", {})
    supervisor = ClientSupervisor(Settings(maxclients=2000), Mock(), Mock(), Mock(), Mock())
    with closing(tier.RocksEngine(tmp_path / "tier")):
        assert supervisor.clients_max == beside_the_tier
    assert supervisor.clients_max == 2000


def test_a_document_of_many_small_objects_can_leave_memory():
    assert len(pack(b"k", Document.of([{"row": row, "unit": "kg"} for row in range(40_000)])).record) > 1_000_000
