"""The writer's thread retires segments while the log's owner reads."""

from unittest.mock import Mock

from persistence.writer import DiskState, LogWriter


def test_a_segment_is_found_while_older_ones_are_retired():
    segments = [Mock(number=number, **{"file.size.return_value": 0}) for number in range(1, 5)]
    writer = LogWriter(segments, Mock(DiskState, first_segment=3), Mock(), Mock(), 1, Mock())
    writer.has_deletable = True

    def compare(number):
        writer.retire_segments()
        return number == 3

    assert writer.segment_of(Mock(__eq__=lambda _self, number: compare(number))).number == 3
    assert [segment.number for segment in writer.segments] == [3, 4]
