"""A log knows whether it may lack entries that it has reported as durable."""

from __future__ import annotations

import pytest

from chaos.disk import Disk
from persistence.records import HEADER_BYTES
from persistence.segment import DATA_START, segment_name
from persistence.wal import Log, LogOptions

PAYLOAD = b"entry"


def opened(disk, fsync="always"):
    return Log.open("/log", LogOptions(64 << 10, preallocate=False, fsync=fsync, tracks_loss=True), disk)


def written(fsync):
    disk = Disk()
    log = opened(disk, fsync)
    assert not log.may_lack_entries
    log.append(1, 1, PAYLOAD)
    log.run_round(sync=fsync == "always")
    return disk, log


@pytest.mark.parametrize("after", ["always", "everysec"])
@pytest.mark.parametrize("before", ["always", "everysec", "no"])
@pytest.mark.parametrize("is_clean", [True, False])
def test_only_an_unclean_stop_without_syncs_marks_the_log(before, after, is_clean):
    disk, log = written(before)
    if is_clean:
        log.close()
    disk.power_cut(0, "nothing")
    assert opened(disk, after).may_lack_entries == (before != "always" and not is_clean)


def test_damage_to_any_byte_of_the_last_record_marks_the_log():
    for offset in range(HEADER_BYTES + len(PAYLOAD)):
        disk, _ = written("always")
        disk.flip(f"/log/{segment_name(1)}", DATA_START + offset)
        for _ in range(2):  # the first recovery erases the record
            disk.power_cut(0, "nothing")
            log = opened(disk)
            assert (log.last_index, log.may_lack_entries) == (0, True), offset


@pytest.mark.parametrize("fsync", ["always", "everysec"])
def test_the_mark_outlasts_clean_stops_until_the_entries_are_back(fsync):
    disk, _ = written("no")
    disk.power_cut(0, "nothing")
    opened(disk, fsync).close()
    log = opened(disk, fsync)
    assert log.may_lack_entries
    log.append(1, 1, PAYLOAD)
    log.mark_complete()
    assert not log.may_lack_entries
    disk.power_cut(0, "nothing")
    log = opened(disk, fsync)
    assert (log.last_index, log.may_lack_entries) == ((1, False) if fsync == "always" else (0, True))
