"""How the members' reports, which may disagree, combine into the document of GET /cluster."""

from collections import defaultdict

import pytest

from raftkv.server.http_api.cluster.overview import combine
from raftkv.server.http_api.cluster.reports import MemberState, Peer, Report, browser_address, parse_state

NAMES = ("n1", "n2", "n3")


def report(role="follower", leader="n1", *, term=1, index=10, lost=(), contact_ms=50, learners=(), **fields):
    state = MemberState(
        role, term, leader, index, index, index, 0, 7, 1, fields.pop("cut", []), fields.pop("alarms", [])
    )
    peers = {name: Peer(name not in learners, name not in lost, contact_ms) for name in NAMES}
    return Report(fields.pop("error", None), 8.0, state, peers)


def overview(*reports):
    return combine("n2", dict(zip(NAMES, reports, strict=True)), now=10.0, time_ms=0)


def links(cluster):
    return [link.state for link in cluster.links]


def test_a_healthy_cluster_reports_each_members_lag():
    cluster = overview(report("leader"), report(), report(index=4))
    assert (cluster.health, cluster.leader, cluster.quorum, links(cluster)) == ("healthy", "n1", 2, ["up"] * 3)
    assert [member.state.lag for member in cluster.members] == [0, 0, 6]


def test_a_followers_advice_on_timeouts_is_a_warning_of_a_healthy_cluster():
    distant = report()
    distant.state.timeout_warning = "set it to 1600"
    cluster = overview(report("leader"), report(), distant)
    assert (cluster.health, cluster.warnings) == ("healthy", ["n3: set it to 1600"])


def test_a_dead_leader_does_not_lead_although_its_followers_still_name_it():
    cluster = overview(report("leader", error="refused"), report(lost=["n1"]), report(lost=["n1"]))
    assert (cluster.health, cluster.leader, links(cluster)) == ("unavailable", None, ["down", "down", "up"])
    dead = cluster.members[0]
    assert (dead.error, dead.age_ms, dead.state.role) == ("refused", 2000, "leader")


@pytest.mark.parametrize(("contact_ms", "leader", "link"), [(50, "n1", "up"), (5000, None, "unknown")])
def test_a_leader_that_does_not_reply_leads_only_while_its_followers_hear_from_it(contact_ms, leader, link):
    cluster = overview(Report("no reply"), report(contact_ms=contact_ms), report(contact_ms=contact_ms))
    assert (cluster.leader, links(cluster)) == (leader, [link, link, "up"])


def test_of_two_members_that_claim_to_lead_the_one_with_the_majority_does():
    old = report("leader", lost=["n2", "n3"], cut=["n2", "n3"])
    cluster = overview(old, report("leader", "n2", term=2, lost=["n1"]), report(leader="n2", term=2, lost=["n1"]))
    assert (cluster.health, cluster.leader, cluster.term, links(cluster)) == ("degraded", "n2", 2, ["cut", "cut", "up"])


def test_a_learner_does_not_make_a_majority():
    leader = report("leader", lost=["n2"], learners=["n3"])
    cluster = overview(leader, Report("refused"), report(lost=["n2"], learners=["n3"]))
    assert (cluster.health, cluster.voters, cluster.quorum) == ("unavailable", 2, 2)


def test_an_alarm_degrades_the_cluster():
    assert overview(report("leader"), report(alarms=["NOSPACE: full"]), report()).health == "degraded"


def test_a_member_reports_only_its_own_alarms():
    status = defaultdict(bytes, {b"node": b"n1", b"role": b"follower", b"halted": b"bad \xff"})
    status[b"alarms"] = [b"n1 NOSPACE: full", b"n10 NOSPACE: also full"]
    assert parse_state(status).alarms == ["NOSPACE: full", "halted: bad \\xff"]


def test_a_member_that_the_serving_node_does_not_know_is_listed():
    cluster = combine("n2", {"n1": report("leader"), "n2": report()}, now=10.0, time_ms=0)
    assert cluster.members[2].error == "n2 does not know this member yet"


@pytest.mark.parametrize(
    ("api_listen", "listen", "advertise", "expected"),
    [
        ("127.0.0.1:9380", "127.0.0.1:7380", "127.0.0.1:7380", "127.0.0.1:9380"),
        ("0.0.0.0:9379", "0.0.0.0:7379", "db2.example:7379", "db2.example:9379"),
        ("127.0.0.1:9379", "0.0.0.0:7379", "db2.example:7379", None),
        ("0.0.0.0:9379", "0.0.0.0:7379", "db2.example:7380", None),
        ("0.0.0.0:9379", "0.0.0.0:7379", "127.0.0.1:7379", None),
    ],
)
def test_a_console_is_linked_only_if_its_address_is_known(api_listen, listen, advertise, expected):
    assert browser_address(api_listen, listen, advertise) == expected
