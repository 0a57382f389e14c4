"""The Shards view and its routes, on a cluster that grows from one shard to two."""

from __future__ import annotations

import json

import pytest
from playwright.sync_api import expect

from chaos.shards import ShardedCluster, slot_of
from tests.integration.conftest import CLUSTERS, SHORT_SEGMENTS, assert_no_internal_errors, kill_cluster
from tests.integration.console.conftest import PASSWORD, Console
from tests.integration.doubt import in_doubt
from tests.integration.web import ApiClient, ask
from tests.ports import free_ports

KEYS = [f"key{number}" for number in range(200)]


@pytest.fixture
def growing(browser, tmp_path, request):
    """A tab whose cluster is unsharded, and has a spare shard."""
    settings = {"requirepass": PASSWORD, "fsync": "no", "disk_reserve_bytes": 0}
    sharded = ShardedCluster(tmp_path, ports=free_ports, **SHORT_SEGMENTS | settings)
    webs = [ApiClient(port, PASSWORD) for port in free_ports(2)]
    for web in webs:
        sharded.prepare().extra_args = {0: ["--api-listen", f"127.0.0.1:{web.port}"]}
    sharded[0].extra_args[0] += ["--eventual", "1"]
    request.node.stash.setdefault(CLUSTERS, []).extend(sharded.shards)
    try:
        sharded.start(1, spares=1)
        with browser.new_context(viewport={"width": 1280, "height": 800}) as context:
            tab = Console(context.new_page(), sharded, webs)
            yield tab
    finally:
        for shard in sharded.shards:
            kill_cluster(shard)
    assert tab.problems == []
    for shard in sharded.shards:
        assert_no_internal_errors(shard)


def test_the_view_follows_a_migration_and_the_loss_of_a_shard(growing):
    sharded, webs = growing.cluster, growing.webs
    ask(sharded[0], "MSET", *(word for key in KEYS for word in (key, "value")))
    page = growing.open("shards")
    scope, headline = page.locator(".view-scope"), page.locator(".cluster-status h2")
    link, rows = page.get_by_role("link", name="Shards"), page.get_by_role("table", name="Shards").get_by_role("row")
    expect(page.get_by_role("heading", level=1)).to_have_text("Cluster")
    expect(link).to_have_count(0)
    expect(scope).to_be_empty()

    sharded.add(1)
    expect(scope).to_have_text("Shard 0")
    link.click()
    expect(headline).to_have_text("Healthy")
    expect(rows).to_have_count(3)
    status = webs[1]("GET /shards").ok
    assert status == sharded.status(1) | {"health": "healthy", "reasons": []}
    assert sum(shard["keys"] for shard in status["shards"]) == len(KEYS)
    key = sharded.key_in(0)
    assert webs[1]("POST /shards/locate", {"key": key}).ok == {"slot": slot_of(key), "shard": 0}
    page.get_by_label("Find a key").fill(key)
    expect(page.locator("output")).to_contain_text(f"Slot {slot_of(key)} is on Shard 0")

    identity = webs[1]("GET /whoami").ok
    assert (identity["shard"], identity["databases"][1]["mode"]) == (1, "eventual")
    assert "shard 0" in webs[1]("GET /eventual?db=1").problem["detail"]

    # A full target refuses the slots, which holds the plan still.
    ask(sharded[1], "CONFIG", "SET", "maxmemory", "1")
    sharded.move(0, 16383, 1, wait=False)
    expect(page.locator("output")).to_contain_text("Moving to shard 1")
    expect(page.get_by_role("progressbar", name="Slots moved")).to_be_visible()
    expect(page.locator(".shard-problems")).to_contain_text("maxmemory")
    growing.screenshot("shards-plan")
    ask(sharded[1], "CONFIG", "SET", "maxmemory", "0")
    expect(page.get_by_role("img", name="Shard 0 owns 0 slots. Shard 1 owns 16,384 slots")).to_be_visible()
    expect(page.locator("output")).to_contain_text("is on Shard 1")
    expect(rows.nth(2).get_by_role("cell").nth(5)).to_have_text(str(len(KEYS)))
    expect(headline).to_have_text("Healthy")
    expect(page.get_by_role("progressbar")).to_be_hidden()

    sharded[1].kill(0)
    expect(headline).to_have_text("No quorum")
    expect(rows.nth(2)).to_contain_text("No quorum")
    growing.screenshot("shards-down")
    sharded[0].kill(0)
    expect(headline).to_have_text("Stale")


def test_a_notice_shows_a_transaction_in_doubt_until_it_is_resolved(growing):
    sharded = growing.cluster
    sharded.add(1)
    problems = growing.open("shards").locator(".shard-problems")
    with in_doubt(sharded, sharded.key_in(0), sharded.key_in(1)):
        expect(problems).to_contain_text("Shard 0: the keys of 1 transaction stay locked, waiting for shard 1.")
        growing.screenshot("shards-doubt")
    expect(problems).to_be_empty()


def test_the_routes_need_the_status_command(served):
    cluster, (web, *_) = served
    assert web("GET /whoami").ok["shard"] is None
    assert json.loads(web.first_line("GET /shards/events")[1])["enabled"] is False
    ask(cluster, "ACL", "SETUSER", "blind", "reset", "on", f">{PASSWORD}", "+@all", "-raft.shards")
    for line, body in (("GET /shards", None), ("GET /shards/events", None), ("POST /shards/locate", {"key": "a"})):
        assert web.first_line(line, body, f"Bearer blind:{PASSWORD}")[0] == 403
    ask(cluster, "ACL", "DELUSER", "blind")
