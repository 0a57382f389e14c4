"""The Faults view and the charts."""

from __future__ import annotations

import re

from playwright.sync_api import expect

from chaos.cluster import wait_until
from tests.integration.web import ask


def accept(page, action):
    page.get_by_role("dialog").get_by_role("button", name=action, exact=True).click()


def test_isolate_the_leader_under_load_and_heal(console):
    cluster = console.cluster
    old = f"n{cluster.leader() + 1}"
    page = console.open("faults")
    story, events = page.locator(".fault-story"), page.locator(".chart-events")
    expect(story).to_contain_text(f"Start the load, then isolate the leader, {old}")
    page.get_by_role("button", name="Start load").click()
    expect(page.locator(".chart-legend [data-series=writes] b")).to_have_text(re.compile(r"^[1-9]\d+"))
    page.get_by_label("Cut", exact=True).select_option(label="until healed")
    page.get_by_role("button", name="Isolate the leader").click()
    accept(page, "Isolate")
    expect(story).to_contain_text(f"replaced {old} as leader")
    expect(events).to_contain_text(f"{old} cut off from")
    expect(events.get_by_role("listitem").first).to_contain_text("became leader")
    expect(page.get_by_label("Cut links").get_by_role("listitem")).to_have_count(2)
    console.screenshot("faults")
    page.get_by_role("button", name="Heal all").click()
    expect(story).to_contain_text("All links are healed")
    expect(events).to_contain_text(f"{old} reconnected to")
    page.goto("about:blank")
    wait_until(
        lambda: b"cmd=set" not in (found := ask(cluster, "CLIENT", "LIST")) and b"cmd=get" not in found, "no load"
    )


def test_cut_a_link_with_the_keyboard_and_transfer_leadership(console):
    leader = console.cluster.leader()
    a, b = (f"n{place + 1}" for place in range(3) if place != leader)
    page = console.open("faults")
    page.locator(f'[data-link="{a} {b}"]').press("Enter")
    accept(page, "Cut")
    expect(page.locator(".fault-story")).to_contain_text("Followers do not need each other")
    expect(page.get_by_label("Cut links")).to_contain_text("heals in")
    page.get_by_role("button", name=f"Heal {a} ").click()
    expect(page.locator(f'[data-link="{a} {b}"]')).to_have_attribute("data-state", "up")
    page.get_by_role("button", name="Transfer leadership").click()
    page.get_by_label("New leader").select_option(b)
    accept(page, "Transfer")
    expect(page.locator(".chart-events li").first).to_contain_text(f"{b} became leader")


def test_the_view_needs_the_setting_and_the_permission(console):
    page = console.open("cluster", user="reader")
    link = page.get_by_role("navigation").get_by_role("link", name="Faults")
    expect(page.locator(".chart-line[data-series=p99]")).to_be_attached()
    expect(link).to_have_count(0)
    page.get_by_label("Log out").click()
    console.log_in("default")
    expect(link).to_be_visible()
    page.route("**/whoami", lambda route: route.fulfill(json=console.webs[0]("GET /whoami").ok | {"faults": False}))
    page.reload()
    expect(page.get_by_role("navigation")).to_be_visible()
    expect(link).to_have_count(0)


def test_timeline_merges_members(console):
    found = console.open("commands").evaluate("""async () => {
        const { Timeline } = await import("/console/charts/timeline.js");
        const member = (id, latency, events) => ({
            id, error: null, started_ms: 0, until_ms: 4000, latency_bounds_us: [1000, 2000],
            samples: [{ time_ms: 1000, reads: 10, writes: 40, errors: 0, latency }],
            events: events.map(([time_ms, kind, member, number]) => ({ time_ms, kind, member, number })),
        });
        const members = [
            member("a", [50, 0, 0], [[900, "cut", "b"], [901, "cut", "<i>"], [3000, "start"], [3500, "election", "b", 2]]),
            member("b", [0, 50, 0], [[1200, "election", "b", 2]]),
        ];
        const timeline = new Timeline();
        timeline.add({ members });
        timeline.add({ members });
        timeline.add({ members: [members[0], { id: "b", error: "down" }] });
        return [
            timeline.points(0, 2000).map(({ reads, writes, p50, p99 }) => [reads, writes, p50, p99]),
            timeline.markers().map(({ text }) => text),
            timeline.faultPeriods(),
        ];
    }""")
    assert found == [
        [[10, 40, 1, 1.98], [0, 0, None, None]],
        ["a cut off from b, <i>", "b became leader in term 2", "a started"],
        [{"start": 900, "end": 3000}],
    ]
