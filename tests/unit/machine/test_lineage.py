"""The lineage changes by compare-and-set, and survives snapshots but not a restore."""

from raftkv.errors import CommandError
from raftkv.machine.batch import encode_group, header
from raftkv.machine.components import control_group
from raftkv.machine.lineage import EPOCHS_MAX, LINEAGE, Epoch, Fork, Lineage
from raftkv.machine.machine import StateMachine
from raftkv.machine.required_versions import group_requirement
from raftkv.versions import V11

FIRST = Lineage().begin("aa", Epoch("e1", 1, 3, 0, 1000))


def apply(machine, group):
    return machine.apply(machine.index + 1, header(1, V11) + encode_group(group))[0]


def test_a_deposed_leader_cannot_begin_a_timeline():
    machine, loaded = StateMachine(), StateMachine()
    assert isinstance(apply(machine, control_group(LINEAGE, b"0", b"\xc1")), CommandError)
    apply(machine, machine.lineage.change_to(FIRST))
    late, second = machine.lineage.change_to(FIRST.fork("01", Fork())), FIRST.begin("aa", Epoch("e2", 2, 9, 8, 2000))
    apply(machine, machine.lineage.change_to(second))
    assert isinstance(apply(machine, late), CommandError)
    loaded.load(machine.dump())
    assert loaded.lineage.current == second
    assert group_requirement(late).version == V11


def test_epochs_are_bounded_and_belong_to_one_incarnation():
    lineage = FIRST.fork("01", Fork())
    for term in range(2, EPOCHS_MAX + 2):
        lineage = lineage.begin("aa", Epoch(f"e{term}", term, 10 * term, 10 * term - 1, 0))
    assert [lineage.holds(*claim) for claim in [("e1", 1), ("e2", 29), ("e2", 30)]] == [False, True, False]
    assert lineage.begin("bb", FIRST.epochs[0]) == Lineage("bb", FIRST.epochs)
