"""The Cluster view and GET /cluster."""

from __future__ import annotations

import json
import re
from itertools import combinations

from playwright.sync_api import expect

from tests.integration.console.conftest import PASSWORD, Console
from tests.integration.web import ask


def node(page, place):
    return page.locator(f"[data-node=n{place + 1}]")


def row(page, place):
    return page.get_by_role("table", name="Nodes").get_by_role("row").nth(place + 1)


def headline(page):
    return page.locator(".cluster-status h2")


def test_every_member_describes_itself(served, wait_until):
    cluster, webs = served
    found = wait_until(lambda: (found := webs[0]("GET /cluster").ok)["health"] == "healthy" and found, "health")
    assert (found["node"], found["leader"], found["quorum"]) == ("n1", f"n{cluster.leader() + 1}", 2)
    assert sorted(member["state"]["role"] for member in found["members"]) == ["follower", "follower", "leader"]
    assert [member["console_url"] for member in found["members"]] == [f"{web.url}/console" for web in webs]
    assert all(member["resources"]["memory_bytes"] > 0 for member in found["members"])


def test_zones_priorities_and_round_trips_are_shown(console):
    cluster = console.cluster
    page = console.open()
    rows = page.get_by_role("table", name="Zones and round-trip times").get_by_role("row")
    expect(rows.nth(1)).to_contain_text(re.compile(r"\d ms.*\d ms"))
    warning = page.get_by_text("losing zone eu-1a would lose the quorum")
    for zones, warnings in ((("eu-1a", "eu-1a", "eu-1b"), 1), (("", "", ""), 0)):
        for place, zone in enumerate(zones):
            with cluster.connect(place) as connection:
                connection.request("CONFIG", "SET", "zone", zone)
        expect(rows.nth(3).get_by_role("cell").nth(1)).to_have_text(zones[2] or "–")  # noqa: RUF001 -- the page's dash
        expect(warning).to_have_count(warnings)
        console.screenshot(f"zones-{warnings}")


def test_the_acl_decides_what_is_shown(console):
    cluster, web = console.cluster, console.webs[0]
    ask(cluster, "ACL", "SETUSER", "watcher", "reset", "on", f">{PASSWORD}", "+raft.status", "+raft.members")
    ask(cluster, "ACL", "LOG", "RESET")
    members = web("GET /cluster", authorization=f"Bearer watcher:{PASSWORD}").ok["members"]
    assert [(member["error"], member["resources"], member["console_url"]) for member in members] == [(None,) * 3] * 3
    assert ask(cluster, "ACL", "LOG") == []
    page = console.open(user="watcher")
    expect(headline(page)).to_have_text("Healthy")
    ask(cluster, "ACL", "SETUSER", "watcher", "-raft.members")
    expect(page.get_by_text("You do not have permission to see this").first).to_be_visible()
    expect(headline(page)).to_be_hidden()
    assert web("GET /cluster", authorization=f"Bearer watcher:{PASSWORD}").refused == (403, "NOPERM")


def test_failover_loss_of_quorum_and_recovery(console):
    cluster = console.cluster
    old, serving = cluster.leader(), cluster.follower()
    other = 3 - old - serving
    page = console.open(at=serving)
    expect(headline(page)).to_have_text("Healthy")
    expect(node(page, old)).to_have_attribute("data-role", "leader")
    console.screenshot("cluster")

    cluster.kill(old)
    expect(node(page, cluster.leader())).to_have_attribute("data-role", "leader")
    expect(node(page, old)).to_have_attribute("data-role", "unreachable")
    expect(headline(page)).to_have_text("Degraded")
    expect(row(page, old)).to_contain_text("Stale for")
    expect(page.locator("[data-link][data-state=down]")).to_have_count(2)

    cluster.kill(other)
    expect(headline(page)).to_have_text("No quorum")
    expect(page.locator("[data-role=leader]")).to_have_count(0)
    page.reload()
    expect(headline(page)).to_have_text("No quorum")
    expect(row(page, old)).to_contain_text("No reply")
    console.screenshot("cluster-no-quorum")

    cluster.heal()
    expect(headline(page)).to_have_text("Healthy")


def test_a_partitioned_leader_is_shown_replaced_on_its_own_console(console):
    cluster = console.cluster
    old = cluster.leader()
    page = console.open(at=old)
    ask(cluster, "FAULT", "CUT", "*", at=old)
    expect(page.locator("[data-link][data-state=cut]")).to_have_count(2)
    expect(page.locator(f"[data-role=leader]:not([data-node=n{old + 1}])")).to_be_visible()
    expect(node(page, old)).to_have_attribute("data-role", re.compile("candidate|leaderless"))
    console.screenshot("cluster-partition")


def test_frozen_members_are_marked_stale(console):
    cluster = console.cluster
    serving = cluster.follower()
    frozen = 3 - serving - cluster.leader()
    page = console.open(at=serving)
    expect(headline(page)).to_have_text("Healthy")
    cluster.pause(frozen)
    expect(row(page, frozen)).to_contain_text("did not reply within 2 s")
    expect(headline(page)).to_have_text("Degraded")
    cluster.resume(frozen)
    expect(headline(page)).to_have_text("Healthy")

    cluster.pause(serving)
    expect(headline(page)).to_have_text("Stale")
    expect(page.locator(".diagram.stale")).to_be_visible()
    console.screenshot("cluster-stale")
    page.get_by_role("link", name=f"Console of n{frozen + 1}").click()
    expect(page).to_have_url(re.compile(re.escape(f"{console.webs[frozen].url}/console")))
    expect(page.get_by_label("Password")).to_be_visible()


def enlarged(web, names):
    """Return a real document, changed to a cluster with these members, whose first is the leader."""
    found = web("GET /cluster").ok
    model = found["members"][0]
    state = model["state"] | {"role": "follower", "leader": names[0]}
    members = [model | {"id": name, "state": dict(state)} for name in names]
    members[0]["state"]["role"] = "leader"
    links = [{"a": a, "b": b, "state": "up"} for a, b in combinations(names, 2)]
    sizes = {"voters": len(names), "quorum": len(names) // 2 + 1}
    return found | sizes | {"leader": names[0], "health": "healthy", "members": members, "links": links}


def test_markup_in_alarms_and_errors_stays_text(console):
    markup = "<img src=x onerror=alert(1)>"
    found = enlarged(console.webs[0], ["n1", "n2", "n3", "n4", "raftkv-eu-west-5"]) | {"health": "degraded"}
    found["members"][1]["state"]["alarms"] = [f"NOSPACE: {markup}"]
    found["members"][2]["error"] = markup
    body = f"data: {json.dumps(found)}\n\n"
    console.page.route("**/cluster/events*", lambda route: route.fulfill(body=body, content_type="text/event-stream"))
    page = console.open()
    expect(row(page, 1)).to_contain_text(markup)
    expect(row(page, 2)).to_contain_text(markup)
    expect(node(page, 1).locator(".alarm")).to_be_visible()
    expect(page.locator("main img")).to_have_count(0)
    console.screenshot("cluster-five")


def test_the_diagram_is_operated_by_keyboard_and_follows_the_membership(console):
    page = console.open("commands")
    expect(page.get_by_label("Command", exact=True)).to_be_focused()
    three, four = (enlarged(console.webs[0], [f"n{at + 1}" for at in range(size)]) for size in (3, 4))
    page.evaluate(
        """async (cluster) => {
            const { createDiagram } = await import("/console/views/cluster/diagram.js");
            window.chosen = [];
            const note = (...ids) => chosen.push(ids);
            window.diagram = createDiagram({ onNode: note, onLink: note });
            document.querySelector("main").replaceChildren(diagram.element);
            diagram.update(cluster, false);
        }""",
        three,
    )
    page.get_by_role("button", name="Link n2\N{EN DASH}n3").focus()
    page.evaluate("(cluster) => diagram.update(cluster, false)", three | {"commit_index": three["commit_index"] + 1})
    for key in ("Enter", "Tab", "Space"):
        page.keyboard.press(key)
    assert page.evaluate("chosen") == [["n2", "n3"], ["n1"]]
    expect(page.locator("[data-link][data-traffic=entries]")).to_have_count(2)
    page.evaluate("(cluster) => diagram.update(cluster, false)", four)
    expect(page.locator("[data-link][data-traffic=heartbeat]")).to_have_count(3)


def test_five_windows_leave_a_connection_for_requests(console):
    url, context = console.webs[0].url, console.page.context
    for view in ("cluster", "faults", "cluster", "faults", "cluster"):
        window = Console(context.new_page(), console.cluster, console.webs)
        expect(window.open(view).get_by_text("Commands per second")).to_be_visible()
        assert window.problems == []
    assert window.page.evaluate("async (url) => (await fetch(url)).status", f"{url}/console") == 200


def test_history_in_the_cluster_stream_needs_its_own_permission(served):
    cluster, (web, *_) = served
    ask(cluster, "ACL", "SETUSER", "chartless", "reset", "on", f">{PASSWORD}", "+raft.status", "+raft.members")
    for history, status in (("false", 200), ("true", 403)):
        assert (
            web.first_line(f"GET /cluster/events?history={history}", None, f"Bearer chartless:{PASSWORD}")[0] == status
        )
    ask(cluster, "ACL", "DELUSER", "chartless")


def test_tiering_is_shown_while_it_is_on_and_warns_only_of_pinned_memory(console):
    cluster = console.cluster
    page = console.open()
    table = page.get_by_role("table", name="Tiering")
    cells = table.get_by_role("row").nth(1).get_by_role("cell")
    expect(row(page, 0)).to_contain_text("no limit")
    expect(table).to_be_hidden()
    ask(cluster, "CONFIG", "SET", "maxmemory", "4mb", "maxmemory-policy", "tier")
    try:
        keys = [f"k{n}" for n in range(100)]
        ask(cluster, "MSET", *(word for key in keys for word in (key, bytes(60_000))))
        expect(cells.nth(2)).to_have_text(re.compile(r"[\d.]+ MiB\d+ keys"))
        ask(cluster, "MGET", *keys)
        expect(cells.nth(6)).to_contain_text("p99")
        expect(cells.nth(5)).to_contain_text("%")
        expect(table.get_by_text("Normal")).to_have_count(3)
        expect(headline(page)).to_have_text("Healthy")
        ask(cluster, "MSET", *(word for n in range(200) for word in (f"small{n}", bytes(200))))
        ask(cluster, "CONFIG", "SET", "memory-warning-threshold", "1")
        expect(table.get_by_text("Little left to spill")).to_have_count(3)
        table.scroll_into_view_if_needed()
        console.screenshot("cluster-tiering")
    finally:
        settings = ("maxmemory", "maxmemory-policy", "memory-warning-threshold")
        ask(cluster, "CONFIG", "SET", *(word for name in settings for word in (name, "default")))
    expect(table).to_be_hidden()
