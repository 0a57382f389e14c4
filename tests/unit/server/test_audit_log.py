"""The audit log is read from its end."""

from __future__ import annotations

import asyncio
import json

import pytest

from raftkv.server.access import audit_log


@pytest.mark.parametrize("block_bytes", [1, 7, 9, 10, 65536])
@pytest.mark.parametrize("count", [1, 4, 5, 6, 10, 11])
def test_the_last_records_are_read_across_blocks_and_files(tmp_path, monkeypatch, block_bytes, count):
    monkeypatch.setattr(audit_log, "READ_BYTES", block_bytes)
    records = [{"n": number} for number in range(10)]
    for name, part in (("audit-changes.1.jsonl", records[:5]), ("audit-changes.jsonl", records[5:])):
        (tmp_path / name).write_text("".join(f"{json.dumps(record)}\n" for record in part))
    assert asyncio.run(audit_log.AuditLog("n1", tmp_path, None).read("changes", count)) == records[-count:]


def test_a_torn_record_is_skipped_and_the_older_file_is_not_opened_needlessly(tmp_path):
    (tmp_path / "audit-changes.1.jsonl").mkdir()  # opening it would fail
    (tmp_path / "audit-changes.jsonl").write_text('{"n": 1}\n{"n": 2}\n{"n"')
    assert asyncio.run(audit_log.AuditLog("n1", tmp_path, None).read("changes", 2)) == [{"n": 2}]
