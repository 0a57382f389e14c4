"""The Data view."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from tests.integration.console.conftest import PASSWORD
from tests.integration.web import ask

MARKUP = "<img src=x onerror=alert(1)>"


def rows(page):
    return page.get_by_role("table", name="Keys").get_by_role("link")


def pane(page):
    return page.get_by_role("region", name="Open key")


def press(scope, name):
    scope.get_by_role("button", name=name, exact=True).click()


def test_the_database_pickers_name_branches(console):
    number = ask(console.cluster, "BRANCH.CREATE", "trial")
    page = console.open("data")
    expect(page.locator(f"[data-db='{number}']")).to_have_text(re.compile(f"db {number}trial.*branch of db 0"))
    console.screenshot("data-branch")
    console.open("commands", user=None)
    expect(page.get_by_role("option", name=f"{number} · branch trial")).to_have_count(1)


def test_a_key_from_creation_to_deletion(console):
    cluster, page = console.cluster, console.open("data")
    dialog = page.get_by_role("dialog")
    expect(page.get_by_text("No keys", exact=True)).to_be_visible()
    ask(cluster, "SET", "taken", "old")
    press(page, "New key")
    dialog.get_by_label("Name", exact=True).fill("taken")
    dialog.get_by_label("Value", exact=True).fill("hello")
    press(dialog, "Create")
    expect(dialog).to_contain_text("already exists")
    console.screenshot("data-new")
    dialog.get_by_label("Name", exact=True).fill("greeting")
    press(dialog, "Create")
    expect(pane(page)).to_contain_text("hello")

    press(pane(page), "Edit")
    pane(page).get_by_role("textbox").fill("bonjour")
    press(pane(page), "Save")
    expect(pane(page).get_by_role("textbox")).to_have_count(0)
    assert ask(cluster, "GET", "greeting") == b"bonjour"

    press(page, "Edit TTL")
    dialog.get_by_label("Time to live").fill("0")
    press(dialog, "Save")
    expect(dialog).to_contain_text("must be above 0")
    dialog.get_by_label("Time to live").fill("1h 30 min")
    press(dialog, "Save")
    expect(page.locator("[data-fact=ttl]")).to_contain_text("1 h")
    assert 5300 < ask(cluster, "TTL", "greeting") <= 5400

    press(page, "Rename")
    dialog.get_by_label("New name").fill("taken")
    press(dialog, "Rename")
    expect(dialog).to_contain_text("already exists")
    dialog.get_by_label("New name").fill("salut")
    press(dialog, "Rename")
    expect(pane(page).get_by_role("heading").first).to_have_text("salut")
    assert ask(cluster, "MGET", "greeting", "salut", "taken") == [None, b"bonjour", b"old"]

    press(page, "Delete key")
    press(dialog, "Delete")
    expect(rows(page)).to_have_text(["taken"])
    assert ask(cluster, "EXISTS", "salut") == 0


def test_markup_and_binary_names_stay_text_and_can_be_linked(console):
    ask(console.cluster, "MSET", MARKUP, "first", b"bin*\xff\x00\\&#", "second", "binary", "third")
    page = console.open("data")
    rows(page).filter(has_text=MARKUP).click()
    expect(pane(page).get_by_role("heading").first).to_have_text(MARKUP)
    press(page, "Delete key")
    expect(page.get_by_role("dialog")).to_contain_text(MARKUP)
    assert page.locator("main img, dialog img").count() == 0
    press(page, "Cancel")
    page.get_by_label("Filter keys").fill(r"bin\*\xff")
    expect(rows(page)).to_have_text([r"bin*\xff\x00\&#"])
    page.keyboard.press("ArrowDown")
    page.keyboard.press("Enter")
    expect(pane(page)).to_contain_text("second")
    page.reload()
    expect(pane(page)).to_contain_text("second")
    page.go_back()
    expect(pane(page)).to_contain_text("first")


def test_pages_and_filters(console):
    cluster = console.cluster
    ask(cluster, "MSET", *(word for n in range(60) for word in (f"session:{n * 7919:06x}", "v" * n * 9)))
    for n in range(12):
        ask(cluster, "HSET", f"user:{1000 + n}", "name", "Ada Lovelace", "email", "ada@example.com", "plan", "team")
        ask(cluster, "RPUSH", f"user:{1000 + n}:cart", "tea", "milk")
        ask(cluster, "EXPIRE", f"user:{1000 + n}:cart", str(900 * (n + 1)))
    ask(cluster, "ZADD", "leaderboard", "1", "ada")
    page = console.open("data?key=user:1003")
    expect(rows(page)).to_have_count(50)
    expect(page.locator("[data-db='0']")).to_contain_text("85 keys")
    expect(pane(page)).to_contain_text("Ada Lovelace")
    console.screenshot("data")
    first = rows(page).all_inner_texts()
    press(page.locator(".key-list"), "Next")
    expect(rows(page)).to_have_count(35)
    assert len({*first, *rows(page).all_inner_texts()}) == 85
    press(page.locator(".key-list"), "Previous")
    expect(rows(page)).to_have_text(first)
    page.get_by_label("Filter keys").fill("user:*:cart")
    expect(rows(page)).to_have_count(12)
    page.get_by_label("Filter keys").fill("")
    page.get_by_label("Type", exact=True).select_option("zset")
    expect(rows(page)).to_have_text(["leaderboard"])
    press(page, "Close key")
    console.screenshot("data-list")


def test_a_slow_search_can_be_stopped_and_continued(console):
    ask(console.cluster, "SET", "needle", "v")
    page, held = console.page, []
    page.route(re.compile("/keys/search"), lambda route: held.append(route))  # noqa: PLW0108 -- Playwright needs a function
    with page.expect_request(re.compile("/keys/search")):
        console.open("data")
    expect(page.get_by_text("0% searched")).to_be_visible()
    held[0].fulfill(json={"keys": [], "cursor": {"slot": 1}, "progress": 0.25})
    expect(page.get_by_text("25% searched")).to_be_visible()
    press(page, "Stop")
    expect(page.get_by_text("No match so far")).to_be_visible()
    page.unroute_all(behavior="ignoreErrors")
    press(page, "Continue")
    expect(rows(page)).to_have_text(["needle"])


def test_live_updates_survive_a_failover(console):
    cluster = console.cluster
    leader = cluster.leader()
    at = (leader + 1) % 3
    ask(cluster, "SET", "k", "before")
    page = console.open("data?key=k", at=at)
    expect(pane(page)).to_contain_text("before")
    ask(cluster, "MSET", "k", "during", "new", "v")
    expect(pane(page)).to_contain_text("during")
    expect(rows(page)).to_have_count(2)
    cluster.kill(leader)
    cluster.leader()
    ask(cluster, "SET", "k", "after", at=at)
    expect(pane(page)).to_contain_text("after")
    ask(cluster, "DEL", "k", at=at)
    expect(pane(page)).to_contain_text("This key does not exist")


def test_an_eventual_database(console):
    page = console.open("data?db=carts&key=k")
    expect(page.locator("[data-db='1'][aria-pressed=true]")).to_contain_text("eventual")
    expect(pane(page)).to_contain_text("This key does not exist")
    assert console.webs[1]("POST /kv/k?db=1", {"value": "from n2"}).ok
    expect(pane(page)).to_contain_text("from n2")
    press(page, "Rename")
    page.get_by_label("New name").fill("moved")
    press(page.get_by_role("dialog"), "Rename")
    expect(rows(page)).to_have_text(["moved"])


def test_a_restricted_user(console):
    ask(console.cluster, "MSET", "mine", "visible", "secret", "hidden")
    ask(console.cluster, "ACL", "SETUSER", "guest", "reset", "on", f">{PASSWORD}", "%R~mine", "+@all", "-scan")
    page = console.open("data?key=secret", user="guest")
    expect(page.get_by_text("You may not list keys")).to_be_visible()
    expect(pane(page)).to_contain_text("You do not have permission")
    page.get_by_label("Filter keys").fill("mine")
    press(page, "Open")
    expect(pane(page)).to_contain_text("visible")
    expect(pane(page)).to_contain_text("read-only")
    expect(pane(page).get_by_role("button", name=re.compile("Edit|Rename|Delete"))).to_have_count(0)


def test_an_isolated_node_marks_its_data_as_stale(console):
    cluster = console.cluster
    at = cluster.follower()
    ask(cluster, "SET", "k", "before")
    page = console.open("data?key=k", at=at)
    expect(pane(page)).to_contain_text("before")
    ask(cluster, "FAULT", "CUT", "*", at=at)
    ask(cluster, "SET", "k", "after", at=cluster.leader())
    expect(page.get_by_text("may be out of date")).to_be_visible()
    console.screenshot("data-stale")
    ask(cluster, "FAULT", "HEAL", at=at)
    expect(pane(page)).to_contain_text("after")
    expect(page.get_by_text("may be out of date")).to_be_hidden()


@pytest.mark.soak
def test_a_million_keys(console):
    with console.cluster.connect(0, timeout_s=60) as connection:
        for first in range(0, 1_000_000, 10_000):
            connection.request("MSET", *(word for n in range(first, first + 10_000) for word in (f"user:{n}", "v")))
    page = console.open("data")
    expect(page.locator("[data-db='0']")).to_contain_text("1,000,000 keys")
    expect(rows(page)).to_have_count(50)
    assert page.locator("main *").count() < 1000
    page.get_by_label("Filter keys").fill("user:999999")
    expect(page.get_by_text("% searched")).to_be_visible()
    expect(page.get_by_text("1 key", exact=True)).to_be_visible()
    expect(rows(page)).to_have_text(["user:999999"])


def test_one_slow_live_update_does_not_delay_the_next(console):
    ask(console.cluster, "SET", "k", "first")
    page, held = console.open("data?key=k"), []
    expect(pane(page)).to_contain_text("first")
    page.route(re.compile("/preview"), lambda route: held.append(route), times=1)  # noqa: PLW0108 -- Playwright needs a function
    with page.expect_request(re.compile("/preview")):
        ask(console.cluster, "SET", "k", "second")
    page.wait_for_timeout(1500)  # as long as a failover
    held[0].continue_()
    expect(pane(page)).to_contain_text("second")
    ask(console.cluster, "SET", "k", "third")
    expect(pane(page)).to_contain_text("third")
