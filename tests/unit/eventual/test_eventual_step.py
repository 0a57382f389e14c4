"""The order of the periodic work of eventual databases."""

from types import SimpleNamespace
from unittest.mock import MagicMock

from raftkv.server.eventual import EventualDatabases


def test_queued_records_are_logged_before_a_snapshot_begins():
    """A log that continues a snapshot with the last chunk of a full sync cannot be replayed."""
    service = MagicMock(_records=[b"the last chunk"], store=SimpleNamespace(views={}, withheld={}))
    EventualDatabases.step(service, 0.0)
    calls = [name for name, *_ in service.method_calls]
    assert calls.index("_write") < calls.index("_storage.maintain")
