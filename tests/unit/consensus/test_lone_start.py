"""Only a node that has never had another member starts without an election timeout."""

import pytest


def leads_soon_after(scripted, *commands):
    scripted.run(*commands)
    scripted.replica().campaign_if_alone()
    scripted.run("run 100")
    return scripted.replica().core.is_leader


@pytest.mark.parametrize("option", ["", "disks"])
def test_a_lone_node_leads_at_once(scripted, option):
    assert leads_soon_after(scripted, f"cluster nodes=1 {option}")
    assert leads_soon_after(scripted, "crash n1", "restart n1")


@pytest.mark.parametrize("option", ["", "disks"])
def test_the_last_member_of_a_cluster_waits_for_the_lease_of_a_removed_one(scripted, option):
    assert not leads_soon_after(scripted, f"cluster nodes=3 {option}")
    scripted.run("elect n1", "run 1000", "remove n1 n3", "run 300", "remove n1 n2", "run 300")
    assert not leads_soon_after(scripted, "crash n1", "restart n1")
    assert scripted.replica().core.is_sole_voter
