"""What shard 0 remembers of the session requests whose replies it has dropped."""

from raftkv.machine import catalog
from raftkv.machine.batch import SessionRequest
from raftkv.machine.catalog import Run, catalog_group, request_name
from tests.unit.machine.shard_machines import ShardMachine, code_of


def test_a_dropped_reply_outlasts_a_restart_but_not_a_restore_and_concerns_one_shard(monkeypatch):
    def is_refused(shard, sequence):
        name = request_name(shard, SessionRequest(b"s" * 16, sequence, 0))
        return code_of(home.apply(catalog_group(Run(0, [b"FUNCTION", b"FLUSH"], request=name)))) == "SESSIONEXPIRED"

    monkeypatch.setattr(catalog, "REPLIES_MAX", 1)
    home = ShardMachine(0)
    assert not any(is_refused(1, sequence) for sequence in (2, 1, 3))
    home.restart()
    assert [is_refused(*request) for request in ((1, 1), (1, 2), (1, 3), (0, 1))] == [True, True, False, False]
    home.machine.catalog.forget_revision()
    assert not is_refused(1, 1)
