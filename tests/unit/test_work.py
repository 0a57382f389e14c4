"""The work budget, and what scripts and transactions pay. tests/golden/logs/ has the costs of earlier versions."""

import pytest

from raftkv.errors import LimitError
from raftkv.machine.batch import TXN
from raftkv.versions import LATEST, V10
from raftkv.work import JSON_COMMAND, SKETCH, Limit, WorkBudget
from tests.unit.hooks.hook_node import Node


@pytest.mark.parametrize(("is_prepaid", "spent"), [(True, 4), (False, 10)])
def test_the_cost_of_refused_work(is_prepaid, spent):
    work = WorkBudget(Limit(10, 3, "{units} units, {steps} steps", is_prepaid=is_prepaid), None)
    work.spend(4)
    with pytest.raises(LimitError, match="10 units, 30 steps"):
        work.spend(7)
    assert work.spent == spent


@pytest.mark.parametrize(("version", "steps"), [(LATEST, 100_000_000), (V10, 5_000_000)])
def test_a_refusal_names_its_limit_in_the_steps_of_scripts(version, steps):
    reply = Node("CMS.INITBYDIM c 1 4096").write(f"CMS.QUERY c {'a ' * 2000}", version=version)
    assert f"more than {steps} steps" in reply.message


def test_the_growth_of_a_filter_counts_against_its_command(monkeypatch):
    node = Node("BF.RESERVE small 0.01 1", "BF.RESERVE large 0.01 100")
    monkeypatch.setattr(SKETCH, "units", 1100)
    assert node.write("BF.MADD large a b c") == [True] * 3
    assert isinstance(node.write("BF.MADD small a b c"), LimitError)


def test_what_fits_alone_fits_in_a_transaction(monkeypatch):
    node = Node("JSON.SET j $ [1,2,3]")
    monkeypatch.setattr(JSON_COMMAND, "units", 50)
    assert node.apply(*["JSON.GET j $[*]"] * 100, kind=TXN) == [b"[1,2,3]"] * 100


def test_a_hook_costs_a_script_the_same_whichever_command_sets_it_off():
    setup = "FT.CREATE i SCHEMA t TAG", "HSET d t a,b,c", "HOOK.ADD h k* BEFORE tags"
    node = Node(*setup, tags="redis.call('FT.TAGVALS', 'i', 't')")

    def steps(command):
        node.send("script", command)
        return node.machine.keyspace.library.runtimes[LATEST].engine._shared.core[b"spent"]()

    assert steps("JSON.SET k1 $ 1") - steps("JSON.SET x1 $ 1") == steps("SETRANGE k2 0 1") - steps("SETRANGE x2 0 1")
