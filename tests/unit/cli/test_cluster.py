"""``raftkv cluster`` against a fake client: the commands it sends, its output, and its handling of lost replies."""

from __future__ import annotations

import json
import shlex
from typing import Any

import pytest
from typer.testing import CliRunner

from raftkv.admin.endpoint import Endpoint
from raftkv.cli.app import app
from raftkv.cli.cluster import members, survey
from raftkv.cli.cluster.members import Admin, Membership, describe, start_command, summary, table
from raftkv.cli.progress import Progress
from raftkv.config import load
from raftkv.errors import NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.health import Report


def member(node: str, role: str = "follower", **fields: Any) -> dict[str, Any]:
    return {
        "node": node,
        "role": role,
        "voter": int(role not in ("learner", "none")),
        "connected": 1,
        "match_index": 100,
        "lag": 0,
        "last_contact_ms": 40,
        "peer_address": f"db{node[1:]}:17379",
        "client_address": f"db{node[1:]}:7379",
        "disk": f"disk-{node}",
        "promote": 0,
        "replaces": "",
        **fields,
    }


def group(*found: dict[str, Any], **fields: Any) -> dict[str, Any]:
    return {
        "cluster": "c1",
        "leader_id": "n1",
        "term": 7,
        "configuration_index": 42,
        "changing": 0,
        "members": [member("n1", "leader"), member("n2"), member("n3"), *found],
        **fields,
    }


class FakeClient:
    """A fake client that returns ``views`` in turn as the membership, and raises ``refusal`` for a change."""

    def __init__(self, *views: dict[str, Any] | RaftKVError, refusal: RaftKVError | None = None) -> None:
        self.views = list(views)
        self.refusal = refusal
        self.sent: list[str] = []
        self.options: dict[str, Any] = {}

    def __call__(self, nodes: list[str], **options: Any) -> FakeClient:
        self.options = {"nodes": nodes, **options}
        return self

    def execute(self, *words: str) -> None:
        self.sent.append(" ".join(words))
        if self.refusal is not None:
            raise self.refusal

    def cluster_members(self) -> dict[str, Any]:
        view = self.views.pop(0) if len(self.views) > 1 else self.views[0]
        if isinstance(view, RaftKVError):
            raise view
        return view

    def survey(self, node: Endpoint) -> list[Report]:
        self.options = {"nodes": [node.address], "password": node.password}
        return [Report("n1", node.address, self.cluster_members(), {}, confirmed=True)]

    def close(self) -> None:
        self.sent.append("closed")


@pytest.fixture
def run(monkeypatch):
    """A function ``run(client, "add", ...)`` that runs a subcommand and returns its result."""

    def call(client: FakeClient, *words: str) -> Any:
        monkeypatch.setattr(members, "RaftKV", client)
        monkeypatch.setattr(Endpoint, "check", lambda _self: None)
        monkeypatch.setattr(survey, "_survey", client.survey)
        monkeypatch.setattr(members, "POLL_S", 0.0)
        return CliRunner().invoke(app, ["cluster", *words], env={"COLUMNS": "200"})

    return call


LEARNER = member("n4", "learner", lag=1234, promote=1, last_contact_ms=-1, client_address="", disk="")


class TestStatus:
    def test_text_output(self, run):
        done = run(FakeClient(group(LEARNER, {**LEARNER, "node": "n5", "last_contact_ms": 40}, changing=1)), "status")
        assert done.exit_code == 0
        verdict, _, head, _, *rows = done.stdout.splitlines()
        assert verdict.startswith("degraded: learner n4 is unresponsive")
        assert head == (
            "cluster c1, leader n1, term 7: 3 voters, 1 may fail; 2 learners; a membership change (entry 42) is not "
            "committed yet"
        )
        shown = {row.split()[0]: row for row in rows if row.strip()}
        assert "leader" in shown["n1"]
        assert "0.0 s ago" in shown["n2"]
        for part in ("unresponsive", "never", "will be promoted", "?"):
            assert part in shown["n4"]
        assert shown["n5"].split()[1:4] == ["learner", "?", "1234"]

    def test_as_json(self, run):
        client = FakeClient(group())
        assert json.loads(run(client, "status", "--json", "-p", "7380", "-a", "pw").stdout) == group(
            health="healthy",
            reasons=[],
            warnings=[],
            round_trips_us={},
            restorable_from_ms=None,
            restorable_to_ms=None,
            members=[item | {"state": "up"} for item in group()["members"]],
        )
        assert client.options["nodes"] == ["127.0.0.1:7380"]
        assert client.options["password"] == "pw"

    def test_a_node_that_is_no_member_is_not_shown_as_one(self):
        waiting = Membership(group(members=[member("n9", "none")], leader_id=""))
        assert "n9" not in table(waiting)
        assert summary(waiting) == "cluster c1, leader none, term 7: 0 voters"

    @pytest.mark.parametrize(("voters", "told"), [(1, "1 voter, none"), (2, "2 voters, none"), (5, "5 voters, 2")])
    def test_fault_tolerance(self, voters, told):
        found = [member(f"n{number}") for number in range(voters)]
        assert Membership(group(members=found)).fault_tolerance == f"{told} may fail"

    @pytest.mark.parametrize(
        ("voters", "leader", "told"),
        [
            (3, "n0", "3 voters, 1 not connected, none more may fail"),
            (5, "n0", "5 voters, 1 not connected, 1 more may fail"),
            (3, "", "3 voters, 1 not connected"),
        ],
    )
    def test_failed_voters_reduce_fault_tolerance(self, voters, leader, told):
        found = [member("n0"), member("n1", connected=0), *(member(f"n{number}") for number in range(2, voters))]
        learner = member("n9", "learner", connected=0)
        assert Membership(group(members=[*found, learner], leader_id=leader)).fault_tolerance == told


class TestChanges:
    def test_add_prints_how_to_start_the_node(self, run):
        client = FakeClient(group(LEARNER))
        done = run(client, "add", "n4", "db4:17382")
        assert client.sent == ["RAFT.ADD n4 db4:17382", "closed"]
        [command] = [line.strip() for line in done.stdout.splitlines() if "raftkv server" in line]
        words = shlex.split(command)
        assert words[:4] == ["raftkv", "server", "--id", "n4"]
        assert words[words.index("--listen") + 1] == "db4:7382"
        assert "peer_secret, requirepass and archive_dir" in done.stdout

    @pytest.mark.parametrize("address", ["127.0.0.1:17382", "127.0.0.1:900", "[::1]:17382"])
    def test_the_printed_start_command_is_valid(self, address):
        words = start_command("n4", address, "c1")[2:]
        flags = {}
        while words:
            flag = words.pop(0)
            flags[flag] = True if flag == "--join" else words.pop(0)
        names = {"--id": "node_id", "--data": "data_dir"}
        settings = load(None, {}, {names.get(flag, flag[2:].replace("-", "_")): value for flag, value in flags.items()})
        assert (settings.peer_advertise, settings.cluster_id, settings.join) == (address, "c1", True)

    def test_commands_sent_by_the_other_subcommands(self, run):
        client = FakeClient(group(LEARNER))
        for words in (
            ["replace", "n2", "n4", "db4:1"],
            ["add", "n4", "db4:1", "--learner"],
            ["remove", "n9"],
            ["promote", "n2"],
            ["transfer"],
            ["transfer", "n2"],
        ):
            assert run(client, *words).exit_code == 0
        assert [sent for sent in client.sent if sent != "closed"] == [
            "RAFT.ADD n4 db4:1 REPLACES n2",
            "RAFT.ADD n4 db4:1 LEARNER",
            "RAFT.REMOVE n9",
            "RAFT.PROMOTE n2",
            "RAFT.TRANSFER",
            "RAFT.TRANSFER n2",
        ]

    def test_a_refusal_is_shown_as_it_came(self, run):
        done = run(
            FakeClient(group(), refusal=RaftKVError("n9 is no member; the members are: n1, n2, n3")), "remove", "n9"
        )
        assert (done.exit_code, done.stderr) == (1, "raftkv cluster: n9 is no member; the members are: n1, n2, n3\n")

    def test_a_lost_reply_is_resolved_from_the_membership(self, run):
        lost = UnknownOutcomeError("no answer")
        assert run(FakeClient(group(LEARNER), refusal=lost), "add", "n4", "db4:1").exit_code == 0
        done = run(FakeClient(group(), refusal=lost), "add", "n4", "db4:1")
        assert done.exit_code == 1
        assert "unknown whether the change took effect (no answer); see: raftkv cluster status" in done.stderr

    def test_learner_and_wait_do_not_go_together(self, run):
        client = FakeClient(group())
        done = run(client, "add", "n4", "db4:1", "--learner", "--wait")
        assert done.exit_code == 2
        assert not [sent for sent in client.sent if sent.startswith("RAFT")]


class TestWaiting:
    def test_until_it_votes(self, run):
        away = {**LEARNER, "connected": 0}
        client = FakeClient(group(away), group(away), group(LEARNER), group({**LEARNER, "lag": 3}), group(member("n4")))
        done = run(client, "add", "n4", "db4:1", "--wait")
        assert done.exit_code == 0
        assert "is it running?" in done.stderr
        assert done.stdout.endswith("n4 is a voter now\n")

    def test_ends_when_it_was_removed(self, run):
        done = run(FakeClient(group(LEARNER), group(LEARNER), group()), "add", "n4", "db4:1", "--wait")
        assert (done.exit_code, "it was removed" in done.stderr) == (1, True)

    def test_ends_when_time_is_up(self, run):
        done = run(FakeClient(group(LEARNER)), "add", "n4", "db4:1", "--wait", "--wait-timeout", "0")
        assert done.exit_code == 1
        assert "not yet a voter after 0 s (n4 is a learner, 1234 entries behind)" in done.stderr

    def test_keeps_waiting_while_there_is_no_leader(self, monkeypatch):
        monkeypatch.setattr(members, "POLL_S", 0.0)
        times = iter(range(10))
        client = FakeClient(group({**LEARNER, "lag": -1}), group(member("n4")))
        monkeypatch.setattr(members, "RaftKV", client)
        told: list[str] = []
        admin = Admin("a:1", timeout_s=5, user="", password="")
        admin.wait("n4", within_s=100, on_progress=told.append, monotonic=lambda: float(next(times)))
        assert told == ["n4: waiting for a leader"]

    def test_progress_updates_in_place_on_a_terminal_and_is_throttled_elsewhere(self):
        now = [0.0]
        for terminal, expected in ((True, 4), (False, 2)):
            out: list[str] = []
            show = Progress(out.append, terminal=terminal, monotonic=lambda: now[0])
            for at, text in enumerate(["3 behind", "2 behind", "1 behind"]):
                now[0] = at * 3.0
                show(text)
            show.end()
            assert len(out) == expected
        assert out == ["3 behind\n", "1 behind\n"]

    def test_describes_a_learners_lag(self):
        assert describe(LEARNER) == "n4 is a learner, 1234 entries behind"


def test_without_a_leader_the_reason_is_printed(run):
    done = run(FakeClient(NoLeaderError("not done within 15 s: cannot connect")), "status")
    assert (done.exit_code, done.stderr) == (1, "raftkv cluster: not done within 15 s: cannot connect\n")
