"""The verdict of ``raftkv cluster status`` for states that are slow to reach with real nodes."""

from __future__ import annotations

import re
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftkv.admin.connection import ReplyError
from raftkv.admin.endpoint import Endpoint
from raftkv.cli.cluster import survey
from raftkv.cli.cluster.members import health_text
from raftkv.consensus import placement
from raftkv.health import KINDS, Report, assess, find_problems, most_serious, restart_refusal
from tests.unit.cli.test_cluster import group, member

DEAD = member("n4", "learner", connected=0)
PAUSED = "unavailable: apply is paused"
FOLLOWING = [member(name, lag=-1) for name in ("n1", "n2", "n3")]


def leader(*more, status=None, confirmed=True, memory_full=False, **fields):
    return Report("n1", "db1:1", group(*more, **fields), status or {}, {"memory_full": int(memory_full)}, confirmed)


def follower(name, status=None, confirmed=False, **fields):
    return Report(name, f"{name}:1", group(members=FOLLOWING, **fields), status or {}, confirmed=confirmed)


@pytest.mark.parametrize(
    ("reports", "first"),
    [
        ([leader()], "healthy"),  # only the leader reaches the followers
        ([follower("n2", confirmed=True)], "healthy"),
        ([leader(confirmed=None)], "healthy"),
        ([leader(DEAD, DEAD, DEAD)], "degraded: learner n4 is down"),
        ([leader(member("n4", lag=5000))], "degraded: n4 is lagging: 5000 entries behind"),
        ([leader(), follower("n2", {"halted": "bad disk"})], "degraded: n2 is halted: bad disk"),
        ([leader(), follower("n2", leader_id="")], "degraded: n2 is disconnected"),
        ([leader(confirmed=False), follower("n2", confirmed=True, term=8, leader_id="n3")], "degraded: n1 is"),
        ([leader(confirmed=False)], "unavailable: leader n1 gets no confirmation"),
        ([follower("n2", leader_id="")], "unavailable: no leader"),
        ([leader(status={"apply_paused": "entry 9", "waiting_for": ["n3"]}, confirmed=False)], "unavailable: apply is"),
        ([follower("n2", {"apply_paused": "no room"}, confirmed=True)], "degraded: n2 is paused: no room"),
        ([follower("n2", {"apply_paused": "bug", "failed_index": 9, "waiting_for": []})], f"{PAUSED} after a failed"),
        ([follower("n2", {"apply_paused": "no room"})], f"{PAUSED} on n2"),
        ([leader(status={"apply_paused": "diverged", "failed_index": 0})], f"{PAUSED} on n1"),
        ([leader(status={"alarms": ["n2 NOSPACE: 1 MB free"]})], "unavailable: writes that need disk space"),
        ([leader(memory_full=True)], "unavailable: writes that need memory"),
        ([leader(DEAD, status={"incarnation_conflict": "on n4"})], "degraded: n1 reports: on n4"),
        ([leader(), follower("n2", {"incarnation_conflict": "on n4"}, confirmed=True)], "degraded: n2 reports: on n4"),
        ([follower("n2", {"bootstrapping": "start n3"}, leader_id="")], "unavailable: n2 reports: start n3"),
        ([leader(status={"digest_conflict": "no majority"})], "degraded: n1 reports: digest conflict"),
        ([follower("n2", {"election_waiting": "start n3"}, leader_id="")], "unavailable: no leader: n2: start n3"),
        ([leader(member("n4", match_index=0, lag=9))], "degraded: n4 is lagging"),
        ([leader(member("n4", match_index=0, lag=9, problem="", supported_version=11))], "healthy"),
        ([leader(status={"bad_values": ["key"]})], "degraded: n1 reports: it holds values"),
        ([leader(status={"commit_index": 5000, "applied_index": 1})], "degraded: n1 is lagging: 4999 committed"),
        ([leader(status={"problems": ["future: new"]})], "degraded: n1 reports: new"),
        ([leader(status={"problems": ["data_loss: restore it"]})], "unavailable: restore it"),
        (
            [replace(leader(status={"node": "n1"}), info={"archive_error": "no space"})],
            "degraded: n1 reports: archiving fails: no space",
        ),
        ([leader(member("n4", problem="stalled"))], "degraded: n4 reports: its disk has stalled"),
        ([leader(member("n4", problem="stalled"), status={"stalled": 1})], "unavailable: quorum lost: 2 of 4"),
        ([leader(status={"eventual_behind_s": 61})], "degraded: n1 reports: its eventual databases are behind"),
        ([leader(member("n4", last_contact_ms=2000))], "degraded: n4 is unresponsive"),
        ([leader(member("n4", last_contact_ms=2000), heartbeat_ms=1000)], "healthy"),
    ],
)
def test_verdict(reports, first):
    assert health_text(assess(reports)).startswith(first)


def test_an_unhealthy_voter_lowers_the_fault_tolerance():
    text = health_text(assess([leader(), follower("n2", {"may_lack_entries": 1}, confirmed=True)]))
    assert "3 voters, 1 unhealthy, none more may fail" in text


def test_a_broken_link_between_followers_degrades_the_cluster():
    cut = replace(follower("n2", confirmed=True), membership=group(members=[member("n3", lag=-1, connected=0)]))
    assert assess([leader(), cut, follower("n3", confirmed=True)]).reasons == ["n2 has no link to n3"]


def test_the_restorable_times_are_those_of_the_copy_that_reaches_furthest():
    def archiving(report, first, last):
        return replace(
            report, info={"archive_enabled": "1", "restorable_first_time": first, "restorable_last_time": last}
        )

    reports = [archiving(leader(), "1", "60"), archiving(follower("n2", confirmed=True), "90", "120")]
    assert "\nrestorable from 1970-01-01 00:01:30 to 1970-01-01 00:02:00 UTC\n" in health_text(assess(reports))
    assert "\nno restorable time is known\n" in health_text(assess([archiving(leader(), "0", "0")]))


def test_members_with_full_disks_may_restart_in_turn():
    voters = ("n1", "n2", "n3")
    full = dict.fromkeys(voters, "disk_full")
    assert not restart_refusal("n1", voters, full, is_growing=False)
    assert restart_refusal("n1", voters, full | {"n1": ""}, is_growing=False)
    assert restart_refusal("n1", voters, full | {"n2": "lagging"}, is_growing=False)


def test_a_digest_conflict_holds_back_only_what_risks_the_quorum_or_the_data():
    def refusal(keeps_data=True, **more):
        running = {
            name: most_serious(
                [item.kind for item in find_problems({"node": name, "digest_conflict": "x"} | more.get(name, {}))]
            )
            for name in ("n1", "n2", "n3")
        }
        return restart_refusal("n1", running, running, is_growing=False, keeps_data=keeps_data)

    assert not refusal()
    assert not refusal(n1={"alarms": ["n1 NOSPACE"]})
    assert "digest conflict" in refusal(keeps_data=False)
    assert "lost entries" in refusal(n2={"may_lack_entries": 1})
    assert "RAFT.REPAIR" in refusal(n1={"digest_conflict": "x; copied from a leader: n1"})


def test_a_restart_must_leave_a_voter_with_links_to_a_majority():
    def refusal(node, count):
        running = {f"n{number + 1}": "" for number in range(count)}
        return restart_refusal(node, running, running, is_growing=False, broken_links=[("n2", "n3")])

    assert refusal("n1", 3).endswith("n2 has no link to n3")
    assert refusal("n2", 3) == refusal("n1", 5) == ""


def test_every_kind_of_problem_has_its_own_code_and_is_documented():
    manual = (Path(__file__).parents[3] / "docs/operations/monitoring.md").read_text(encoding="utf-8")
    assert len(
        {kind.code for kind in KINDS.values()} - {placement.HEALTHY, placement.STALLED, placement.CUT_OFF}
    ) == len(KINDS)
    for name, kind in KINDS.items():
        assert re.search(rf"\| `{kind.effect.name.lower()}` \|.*`{name}`", manual), name


def placed(round_trip_us, **fields):
    members = [member("n1", "leader", round_trip_us=0, **fields), member("n2", round_trip_us=round_trip_us)]
    return Report("n1", "db1:1", group(members=members), {"zone_warning": "losing zone a"}, confirmed=True)


def test_every_member_can_warn_about_its_timeouts():
    text = health_text(assess([leader(), replace(follower("n2"), status={"timeout_warning": "set it to 1600"})]))
    assert "\nwarning: n2: set it to 1600\n" in text


def test_a_warning_about_zones_leaves_the_cluster_healthy():
    lines = health_text(assess([placed(300, zone="a", leader_priority=2)])).splitlines()
    assert lines[:2] == ["healthy: all members are up", "warning: losing zone a"]
    assert [line.split() for line in lines[-2:]] == [["n1", "a", "2", "0.3", "ms"], ["n2", "0", "?"]]


def test_without_zones_only_slow_links_are_shown():
    assert "to n2" not in health_text(assess([placed(300)]))
    assert "40.0 ms" in health_text(assess([placed(40_000)]))


def alone(last_contact_ms):
    others = [member(name, lag=-1, connected=0, last_contact_ms=last_contact_ms) for name in ("n2", "n3")]
    return [Report("n1", "db1:1", group(members=[FOLLOWING[0], *others], leader_id=""), {})]


@pytest.mark.parametrize(
    ("at_first", "lasts_s", "verdict", "waited_s"),
    [
        (ReplyError("LOADING the log"), 10, "healthy", 10),
        (alone(last_contact_ms=-1), 10, "healthy", 10),  # the others have not started yet
        ([follower("n2", leader_id="")], 10, "healthy", 10),
        ([follower("n2", leader_id="")], 99, "unavailable", 15),
        (alone(last_contact_ms=2000), 1, "healthy", 1),
        (alone(last_contact_ms=2000), 99, "unavailable", 3),
        ([leader(memory_full=True)], 99, "unavailable", 3),
        ([leader(status={"apply_paused": "entry 9", "waiting_for": ["n3"]}, confirmed=False)], 99, "unavailable", 3),
    ],
)
def test_only_a_start_or_an_election_is_awaited_until_the_timeout(at_first, lasts_s, verdict, waited_s, monkeypatch):
    sleeps = []

    def reports(_node):
        if sum(sleeps) >= lasts_s:
            return [leader()]
        if isinstance(at_first, ReplyError):
            raise at_first
        return at_first

    monkeypatch.setattr(survey, "time", SimpleNamespace(monotonic=lambda: sum(sleeps), sleep=sleeps.append))
    monkeypatch.setattr(survey, "_survey", reports)
    assert survey.check_health(Endpoint("127.0.0.1", 1, timeout_s=15)).verdict == verdict
    assert sum(sleeps) == pytest.approx(waited_s, abs=0.2)


def test_a_barrier_that_outlasts_an_election_shows_the_new_leader(monkeypatch):
    now = {"db1:7379": leader(), "db2:7379": follower("n2"), "db3:7379": follower("n3")}

    def confirm(address, *_):
        if address == "db1:7379":  # the old leader is cut off
            return False
        now[address] = follower(now[address].node, term=8, leader_id="n3")
        return True

    monkeypatch.setattr(Endpoint, "connect", lambda node, _timeout_s: nullcontext(node.address))
    monkeypatch.setattr(
        survey, "read_report", lambda _, address: replace(now[address], address=address, confirmed=False)
    )
    monkeypatch.setattr(survey, "_confirm", confirm)
    membership = survey.check_health(Endpoint("db1", 7379, timeout_s=600)).membership
    assert (membership["leader_id"], membership["term"]) == ("n3", 8)
