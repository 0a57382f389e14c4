"""A replica with a disk tier rebuilds its state without waiting for that disk, and leaves nothing there if it fails."""

import errno
import gc

import pytest

from raftkv.consensus.repair.aborts import Aborts
from raftkv.consensus.repair.rebuild import rebuild
from raftkv.machine.machine import StateMachine
from raftkv.machine.tier import FixedTier
from raftkv.store.cold import ColdStore
from tests.unit.cold_values import LINES, CountingEngine, cold_count, spill
from tests.unit.machine.shard_machines import ShardMachine


class StalledEngine(CountingEngine):
    is_stalled = True

    def write(self, records, /):
        if self.is_stalled:
            raise BlockingIOError
        super().write(records)


def test_a_rebuild_yields_while_the_tier_is_behind_and_leaves_values_cold():
    source = ShardMachine()
    source.run(*LINES)
    spill(source.machine.keyspace)
    machine, engine = StateMachine(), StalledEngine()
    machine.tier = FixedTier(ColdStore(engine), 0, lambda: pytest.fail("the event loop waited"))
    steps = rebuild(machine, source.machine.dump(), None, range(0), Aborts(), lambda: 0.0)
    for _ in range(20):
        next(steps)
    engine.is_stalled = False
    for _ in steps:
        pass
    assert cold_count(machine.keyspace) == cold_count(source.machine.keyspace) > 0
    assert machine.digest()[0] == source.machine.digest()[0]


@pytest.mark.parametrize("during", ["snapshot", "log"])
def test_a_failed_rebuild_frees_its_cold_values(during):
    source = ShardMachine()
    source.run(*LINES)
    spill(source.machine.keyspace)
    machine, store = StateMachine(), ColdStore(CountingEngine())
    machine.tier = FixedTier(store, 0)

    class Failing:
        def entries(self, *_range):
            assert store.count
            raise OSError(errno.ENOSPC, "full")

    def snapshot():
        yield from source.machine.dump()
        if during == "snapshot":
            Failing().entries()

    gc.disable()  # a keyspace is a reference cycle, and a full collection may be hours away
    try:
        with pytest.raises(OSError, match="full"):
            list(rebuild(machine, snapshot(), Failing(), range(1, 2), Aborts(), lambda: 0.0))
        assert store.count == 0
    finally:
        gc.enable()
