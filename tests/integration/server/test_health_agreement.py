"""Every surface that reports health gives the same verdict."""

from __future__ import annotations

import json
import re

import grpc
import pytest

from chaos.cluster import wait_until
from chaos.patches import Patch
from raftkv.admin.autopilot import observe, request_restart
from raftkv.admin.endpoint import Endpoint
from raftkv.admin.probe import readiness
from raftkv.cli.cluster.survey import check_health
from raftkv.errors import RaftKVError
from raftkv.health import assess_shards
from tests.injected import bugs, impairments
from tests.integration.consensus.test_digest import elected
from tests.integration.web import ApiClient, ask
from tests.ports import free_ports


class Surfaces:
    """A cluster that n1 leads, and the ways to ask for its health."""

    def __init__(self, cluster, patch):
        self.cluster, self.last = cluster, len(cluster.members) - 1
        api_port, self.grpc_port = free_ports(2)
        cluster.extra_args = {
            0: ["--api-listen", f"127.0.0.1:{api_port}"],
            self.last: ["--grpc-listen", f"127.0.0.1:{self.grpc_port}"],
        }
        cluster.patches[self.last] = Patch.of(patch)
        cluster.start_all()
        cluster.wait_ready()
        self.web = ApiClient(api_port, cluster.password)
        self.endpoints = [Endpoint(*member.client, timeout_s=1) for member in cluster.members]
        self.agree("healthy")
        ask(cluster, "RAFT.TRANSFER", "n1", at=cluster.leader())

    def verdicts(self):
        cluster = self.cluster
        metrics = ask(cluster, "RAFT.METRICS", at=elected(cluster)).decode()
        yield "metrics", "".join(re.findall(r'raftkv_health\{verdict="(\w+)"\} 1', metrics))
        yield "shards status", assess_shards(json.loads(ask(cluster, "RAFT.SHARDS", "STATUS"))).verdict
        yield "console", self.web("GET /cluster").ok["health"]
        yield "console's shards", self.web("GET /shards").ok["health"]
        yield "operator", observe(self.endpoints).health.verdict
        yield "cluster status", check_health(self.endpoints[0]).verdict

    def agree(self, verdict, own=""):
        try:
            wait_until(lambda: all(found == verdict for _, found in self.verdicts()), verdict)
        except AssertionError as error:
            error.add_note(str(dict(self.verdicts())))
            raise
        own = own or ("healthy" if verdict == "healthy" else "degraded")  # n1 serves reads
        wait_until(lambda: json.loads(ask(self.cluster, "HEALTH"))["status"] == own, f"HEALTH is {own}")

    def refusal(self, node):
        try:
            request_restart(self.endpoints, node)
        except RaftKVError as error:
            return error.message
        return ""

    def ready(self):
        return readiness(("127.0.0.1", self.cluster.http_ports[self.last]), tls=False)

    def serves_grpc(self):
        with grpc.insecure_channel(f"127.0.0.1:{self.grpc_port}", [("grpc.enable_http_proxy", 0)]) as channel:
            return channel.unary_unary("/grpc.health.v1.Health/Check")(b"", timeout=30) == b"\x08\x01"


@pytest.fixture
def surfaces(make_cluster):
    return Surfaces(
        make_cluster(start=False, faults="yes", disk_stall_ms=0, election_timeout_ms=1000), impairments.install
    )


def test_a_problem_with_copies_or_certificates_degrades_the_cluster_and_blocks_no_restart(surfaces):
    for kind in ("snapshot_failed", "tls_invalid", *impairments.BACKUP_FIELDS):
        ask(surfaces.cluster, "IMPAIR", kind, 1, at=2)
        surfaces.agree("degraded")
        wait_until(lambda: not surfaces.refusal("n2"), f"a permit despite {kind}")
        ready = wait_until(lambda: (found := surfaces.ready()).get("status") == "ready" and found, "readiness")
        assert (ready["problems"], surfaces.serves_grpc()) == ([kind], True)
        assert f'kind="{kind}"}} 1' in ask(surfaces.cluster, "RAFT.METRICS", at=2).decode()
        ask(surfaces.cluster, "IMPAIR", kind, 0, at=2)
        surfaces.agree("healthy")


def test_an_unhealthy_member_degrades_the_cluster_and_blocks_the_restart_of_another(surfaces):
    for kind, serves in (("lagging", True), ("paused", False), ("halted", False)):
        surfaces.agree("healthy")
        ask(surfaces.cluster, "IMPAIR", kind, 1, at=2)
        ask(surfaces.cluster, "SET", "key", kind)
        surfaces.agree("degraded")
        assert re.search(r"n2 must not restart now.*n3", surfaces.refusal("n2")), kind
        assert "n3" not in observe(surfaces.endpoints).health.healthy
        assert b'raftkv_member_healthy{member="n3"} 0' in ask(surfaces.cluster, "RAFT.METRICS")
        assert (surfaces.ready().get("status") == "ready", surfaces.serves_grpc()) == (False, serves), kind
        if kind != "halted":
            assert (b"cluster_state:ok" in ask(surfaces.cluster, "CLUSTER", "INFO", at=2)) == serves
            ask(surfaces.cluster, "IMPAIR", kind, 0, at=2)
    wait_until(lambda: not surfaces.refusal("n3"), "the unhealthy member may restart")


def test_a_broken_link_between_followers_degrades_the_cluster_and_keeps_the_leader_running(surfaces):
    for cut, heal in (("FAULT CUT n2", "FAULT HEAL"), ("IMPAIR mute_to_n2 1", "IMPAIR mute_to_n2 0")):
        ask(surfaces.cluster, *cut.split(), at=2)
        surfaces.agree("degraded")
        wait_until(lambda: b"n2 has no link to n3" in ask(surfaces.cluster, "RAFT.SHARDS", "STATUS"), "the reason")
        wait_until(lambda: "n2 has no link to n3" in surfaces.refusal("n1"), "the refusal")
        ask(surfaces.cluster, *heal.split(), at=2)
        surfaces.agree("healthy")


def test_a_past_stall_hides_no_problem(surfaces):
    for kind in ("stalled_recently", "backup_failing"):
        ask(surfaces.cluster, "IMPAIR", kind, 1, at=2)
    surfaces.agree("degraded")


def test_rejected_writes_make_the_cluster_unavailable(surfaces):
    ask(surfaces.cluster, "CONFIG", "SET", "disk-high-bytes", 1 << 40, "disk-low-bytes", 1 << 40, at=2)
    surfaces.agree("unavailable")
    wait_until(lambda: "n3 is unhealthy: its disk is full" in surfaces.refusal("n2"), "the refusal")


def test_a_digest_conflict_makes_the_cluster_unavailable_until_it_is_repaired(make_cluster):
    cluster = make_cluster(2, start=False, election_timeout_ms=1000)
    cluster.may_diverge = True
    surfaces = Surfaces(cluster, bugs.diverge_on_incrbyfloat)

    def has_conflict():
        with cluster.connect(elected(cluster)) as connection:
            connection.call("RAFT.VERIFY")  # refused while the last comparison runs
        return {bool(cluster.status(place)["digest_conflict"]) for place in (0, 1)}

    ask(cluster, "INCRBYFLOAT", "poisoned", 1)
    wait_until(lambda: has_conflict() == {True}, "the conflict")
    surfaces.agree("unavailable", own="unavailable")
    assert not surfaces.serves_grpc()
    assert "digest conflict" in str(surfaces.ready())
    assert "RAFT.REPAIR" in str(surfaces.web("GET /keys"))
    assert "digest conflict" in check_health(surfaces.endpoints[1]).reasons[0]
    wait_until(lambda: not surfaces.refusal("n2"), "a permit, as for an upgrade")
    cluster.stop(1)
    cluster.start(1)
    wait_until(lambda: (cluster.status(1) or {}).get("leader_id"), "n2 is back")
    wait_until(lambda: has_conflict() == {True}, "the conflict after the restart")
    wait_until(lambda: not surfaces.refusal("n1"), "the next permit")
    ask(cluster, "RAFT.REPAIR", "n1", at=1)
    wait_until(lambda: has_conflict() == {False}, "the repair")
    surfaces.agree("healthy")
