"""The Diagnostics view and its routes."""

from __future__ import annotations

import json
import urllib.request
from contextlib import ExitStack, contextmanager

from playwright.sync_api import expect

from raftkv.server.client_state import CONSOLE_CLIENT_NAME
from tests.integration.console.conftest import PASSWORD
from tests.integration.web import ask

MARKUP = "<img/src=x/onerror=alert(1)>"


def first_event(web, path):
    request = urllib.request.Request(f"{web.url}/diagnostics/{path}", headers={"Authorization": f"Bearer {PASSWORD}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=20) as response:
        return json.loads(next(line for line in response if line.startswith(b"data: "))[6:])


@contextmanager
def named(cluster, at, name):
    with cluster.connect(at) as connection:
        connection.request("CLIENT", "SETNAME", name)
        yield connection


@contextmanager
def logging_everything(cluster, at=0):
    ask(cluster, "CONFIG", "SET", "slowlog-log-slower-than", "0", at=at)
    ask(cluster, "SLOWLOG", "RESET", at=at)
    try:
        yield
    finally:
        ask(cluster, "CONFIG", "SET", "slowlog-log-slower-than", "10000", at=at)


def rows(page):
    return page.locator("tbody tr")


def test_routes_need_the_permissions_of_their_commands_and_check_parameters(served):
    _, (web, *_) = served
    for name in ("slowlog", "clients", "audit"):
        assert web(f"GET /diagnostics/{name}", authorization=f"Bearer reader:{PASSWORD}").refused == (403, "NOPERM")
    for name in ("slowlog", "clients", "audit", "hotkeys"):
        assert web(f"GET /diagnostics/{name}?node=n9").refused == (404, "NONODE")
    for query in ("audit?count=1001", "audit?log=other", "slowlog?count=0", "hotkeys?db=nothing"):
        assert web(f"GET /diagnostics/{query}").refused == (400, "INVALID")
    assert len(first_event(web, "audit?log=refusals&count=2&node=n1")["rows"]) == 2


def test_the_console_neither_makes_keys_hot_nor_fills_the_slow_log(served):
    cluster, (web, *_) = served
    for at in range(3):
        ask(cluster, "CONFIG", "RESETSTAT", at=at)
    with logging_everything(cluster):
        for node in ("n1", "n2"):
            for more in ({}, {"atomic": True}):
                for commands in ([["GET", "polled"]], [["TYPE", "polled"], ["PTTL", "polled"], ["INFO", "server"]]):
                    body = {"commands": commands, **more}
                    assert web(f"POST /commands?node={node}", body, x_requested_with=CONSOLE_CLIENT_NAME).ok
        assert web("POST /commands", {"commands": [["GET", "wanted"]]}).ok
        logged = first_event(web, "slowlog?node=n1")["rows"]
    assert {row["command"][0] for row in logged if row["console"]} == {"GET", "TYPE"}
    assert ["GET", "wanted"] in [row["command"] for row in logged if not row["console"]]
    assert [row["key"] for row in first_event(web, "hotkeys")["rows"]] == ["wanted"]


def test_slow_log_is_live_and_stays_text(console):
    page = console.open("diagnostics?node=n2")
    with logging_everything(console.cluster, at=1), named(console.cluster, 1, "checkout") as client:
        client.request("ZRANGE", "leaderboard", "0", "-1", "WITHSCORES")
        client.request("SET", "page", MARKUP.encode() + b"\xff" + b"." * 200)
        row = rows(page).filter(has_text="SET page")
        expect(row).to_contain_text(rf"{MARKUP}\xff")
    console.screenshot("diagnostics-slowlog")
    row.get_by_role("button").click()
    expect(page.get_by_role("dialog")).to_contain_text("more bytes")
    expect(page.locator("img[onerror]")).to_have_count(0)


def test_hot_keys_of_all_members_and_of_one(console):
    for at, key, uses in ((0, "user:7", 30), (1, "user:7", 20), (1, MARKUP, 40), (2, "cart:1", 5)):
        with console.cluster.connect(at) as client:
            client.request("SELECT", "3")
            for _ in range(uses):
                client.request("GET", key)
    page = console.open("diagnostics?list=hotkeys&db=3")
    expect(rows(page)).to_have_text(["user:750500", f"{MARKUP}40400", "cart:1550"])
    console.screenshot("diagnostics-hotkeys")
    page.get_by_label("Node", exact=True).select_option("n2")
    expect(rows(page)).to_have_text([f"{MARKUP}40400", "user:720200"])
    page.get_by_role("button", name="Accesses").click()
    expect(rows(page)).to_have_text(["user:720200", f"{MARKUP}40400"])


def test_a_client_of_another_member_is_killed_after_confirmation(console):
    with ExitStack() as stack:
        victim = stack.enter_context(named(console.cluster, 2, MARKUP))
        for number in range(6):
            client = stack.enter_context(named(console.cluster, number % 3, f"worker-{number}"))
            client.request("CLIENT", "SETINFO", "LIB-NAME", "redis-py")
        page = console.open("diagnostics?list=clients")
        row = rows(page).filter(has_text=MARKUP)
        expect(row).to_contain_text("n3")
        console.screenshot("diagnostics-clients")
        own = rows(page).filter(has_text=CONSOLE_CLIENT_NAME)
        expect(own).to_have_count(0)
        page.get_by_label("Include the console").check()
        expect(own.first).to_be_visible()

        row.get_by_role("button").click()
        expect(page.get_by_role("dialog")).to_contain_text(MARKUP)
        page.keyboard.press("Enter")  # cancels
        expect(page.get_by_role("dialog")).to_have_count(0)
        assert victim.request("ECHO", "alive") == b"alive"
        row.get_by_role("button").click()
        page.get_by_role("dialog").get_by_role("button", name="Kill").click()
        expect(row).to_have_count(0)
        assert MARKUP.encode() not in ask(console.cluster, "CLIENT", "LIST", at=2)
    page.get_by_role("tab", name="Audit log").click()
    expect(rows(page).first).to_contain_text("CLIENT KILL ID")


def test_ten_thousand_clients_are_paged_sorted_and_filtered(console):
    listing = first_event(console.webs[0], "clients?node=n1")
    listing["rows"] = [listing["rows"][0] | {"id": n, "name": f"app-{n}", "idle_s": n % 9000} for n in range(10_000)]
    events = f"data: {json.dumps(listing)}\n\n"
    console.page.route("**/diagnostics/clients", lambda route: route.fulfill(body=events))
    page = console.open("diagnostics?list=clients")
    expect(page.get_by_text("1–50 of 10,000 clients")).to_be_visible()  # noqa: RUF001 -- as on the page
    page.get_by_role("button", name="Pause").click()
    page.get_by_role("button", name="Next").click()
    expect(rows(page).first).to_contain_text("app-50")
    page.get_by_role("button", name="Idle").click()
    expect(rows(page).first).to_contain_text("app-8999")
    expect(rows(page)).to_have_count(50)
    page.get_by_label("Filter").fill("APP-999 n1")
    expect(rows(page)).to_have_count(11)
    page.get_by_label("Filter").fill("nothing")
    expect(page.get_by_text("No client matches the filter")).to_be_visible()


def test_audit_lines_stay_text(console):
    ask(console.cluster, "ACL", "DELUSER", MARKUP, at=1)
    assert console.webs[2]("GET /whoami", authorization=f"Bearer {MARKUP}:wrong").status == 401
    page = console.open("diagnostics?list=audit")
    expect(rows(page).filter(has_text=MARKUP)).to_contain_text("ACL DELUSER")
    console.screenshot("diagnostics-audit")
    page.get_by_label("Log", exact=True).select_option("refusals")
    expect(rows(page).filter(has_text=MARKUP)).to_contain_text("auth")
    expect(page.locator("img[onerror]")).to_have_count(0)


def test_a_reader_is_told_what_is_missing_and_causes_no_denials(console):
    before = ask(console.cluster, "RAFT.AUDIT", "REFUSALS", at=0)
    page = console.open("diagnostics", user="reader")
    expect(page.get_by_role("tab", name="Hot keys")).to_have_attribute("aria-selected", "true")
    for tab, command in (("Slow log", "SLOWLOG GET"), ("Clients", "CLIENT LIST"), ("Audit log", "RAFT.AUDIT")):
        page.get_by_role("tab", name=tab).click()
        expect(page.get_by_text(f"It needs the command {command}")).to_be_visible()
    assert ask(console.cluster, "RAFT.AUDIT", "REFUSALS", at=0) == before


def test_a_member_that_is_down_is_named_and_the_others_are_listed(console):
    with named(console.cluster, 1, "survivor"):
        page = console.open("diagnostics?list=clients")
        console.cluster.kill(2)
        expect(page.get_by_text("No data from n3")).to_be_visible()
        expect(rows(page).filter(has_text="survivor")).to_be_visible()
        console.cluster.heal()
        expect(page.get_by_text("No data from n3")).to_have_count(0)
