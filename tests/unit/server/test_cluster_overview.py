"""How the members' reports, which may disagree, combine into the document of GET /cluster."""

import pytest

from raftkv import health
from raftkv.server.commands.own_health import decoded
from raftkv.server.http_api.cluster.overview import combine
from raftkv.server.http_api.cluster.reports import Report, browser_address
from tests.unit.cli.test_cluster import group, member

NAMES = ("n1", "n2", "n3")


def report(role="follower", leader="n1", *, term=1, index=10, lost=(), contact_ms=50, learners=(), **fields):
    """Return a function that makes the report, given the member's name."""

    def peer(name):
        link = {"connected": name not in lost, "last_contact_ms": contact_ms, "lag": 0 if role == "leader" else -1}
        return member(name, "learner" if name in learners else "follower", **link)

    def named(node):
        status = dict.fromkeys(("last_index", "commit_index", "applied_index", "snapshot_index"), index)
        status |= {"node": node, "role": role, "term": term, "leader_id": leader, "cluster_version": 7, "uptime_s": 1}
        membership = group(members=[*map(peer, NAMES)], term=term, leader_id=leader)
        made = Report()
        made.update(health.Report(node, "", membership, decoded(status | {"cut": []} | fields)), 8.0)
        made.error = fields.get("error")
        return made

    return named


def overview(*reports):
    named = {name: item(name) if callable(item) else item for name, item in zip(NAMES, reports, strict=False)}
    return combine("n2", named, now=10.0, time_ms=0)


def links(cluster):
    return [link.state for link in cluster.links]


def test_a_healthy_cluster_reports_each_members_lag():
    cluster = overview(report("leader"), report(), report(index=4))
    assert (cluster.health, cluster.leader, cluster.quorum, links(cluster)) == ("healthy", "n1", 2, ["up"] * 3)
    assert [member.state.lag for member in cluster.members] == [0, 0, 6]


def test_a_followers_advice_on_timeouts_is_a_warning_of_a_healthy_cluster():
    distant = report(timeout_warning="set it to 1600")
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


def test_an_alarm_makes_the_cluster_unavailable_as_on_the_command_line():
    cluster = overview(*(report(role, alarms=["n2 NOSPACE: full"]) for role in ("leader", "follower", "follower")))
    assert (cluster.health, cluster.leader, cluster.healthy_voters) == ("unavailable", "n1", 2)


def test_a_member_reports_only_its_own_alarms():
    state = report(halted=b"bad \xff", alarms=[b"n1 NOSPACE: full", b"n10 NOSPACE: also full"])("n1").state
    assert state.alarms == ["halted: bad \\xff", "NOSPACE: full"]


def test_a_member_that_the_serving_node_does_not_know_is_listed():
    cluster = overview(report("leader"), report())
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
