"""Logging in, the frame around the views, and the shared JavaScript modules."""

from __future__ import annotations

from contextlib import ExitStack

from playwright.sync_api import expect

from tests.integration.web import ask


def test_log_in_and_out(console):
    page = console.open("commands?db=2", user=None)
    console.log_in("reader", "wrong")
    expect(page.get_by_role("alert")).to_contain_text("password is wrong")
    console.screenshot("login")
    console.log_in("reader")
    expect(page.get_by_label("Database")).to_have_value("2")
    page.reload()
    expect(page.locator(".account")).to_contain_text("reader")
    page.get_by_label("Log out").click()
    expect(page.get_by_label("Password")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_a_removed_user_is_asked_to_log_in_again(console):
    ask(console.cluster, "ACL", "SETUSER", "guest", "on", "nopass", "role:readonly")
    page = console.open("commands", user="guest")
    page.get_by_label("Command", exact=True).fill("PING")
    ask(console.cluster, "ACL", "DELUSER", "guest")
    page.keyboard.press("Enter")
    expect(page.get_by_text("no longer valid")).to_be_visible()


def test_no_form_without_a_password_and_keyboard_use(console):
    with console.cluster.connect(0) as admin, ExitStack() as stack:
        admin.request("CONFIG", "SET", "requirepass", "")
        stack.callback(admin.request, "CONFIG", "SET", "requirepass", console.cluster.password)
        page = console.open("commands", user=None)
        expect(page.get_by_label("Command", exact=True)).to_be_focused()
        for key in ("Escape", "t", "t", "?"):
            page.keyboard.press(key)
        expect(page.get_by_role("dialog")).to_contain_text("Go to Commands")
        page.reload()
        expect(page.get_by_label("Theme: dark")).to_be_visible()


def test_banner_while_the_node_is_down(console):
    place = console.cluster.follower()
    page = console.open("commands", at=place)
    page.get_by_label("Command", exact=True).fill("INCR n")
    console.cluster.kill(place)
    page.keyboard.press("Enter")
    expect(page.locator(".banner")).to_contain_text("has not answered")
    expect(page.get_by_role("log")).to_contain_text("may or may not have taken effect")
    console.screenshot("offline")
    console.cluster.start(place)
    expect(page.locator(".banner")).to_be_empty()


def test_shared_modules(console):
    page = console.open("commands")
    found = page.evaluate(r"""async () => {
        const [bytes, format, ui, api] = await Promise.all(
            ["bytes", "format", "ui", "api"].map((name) => import(`/console/lib/${name}.js`)));
        const samples = Array.from({ length: 500 }, (_, at) => crypto.getRandomValues(new Uint8Array(at % 20)));
        samples.push(bytes.toBytes("\ufeff\\x41\\\u202e\"é"));
        const same = (a, b) => String(a) === String(b);
        const table = ui.table({ label: "t", columns: [{ title: "A", cell: (row) => row }], rows: ["<i>", 0] });
        let chosen;
        ui.tabs([["a", "A"], ["b", "B"]], "a", (id) => (chosen = id)).lastChild.click();
        return [
            samples.every((item) => same(bytes.unescapeBytes(bytes.escapeBytes(item)), item)),
            samples.every((item) => same(bytes.toBytes(bytes.toText(item)), item)),
            [format.size(1536), format.duration(200_000), format.duration(0.25), format.compact(1234567)],
            [table.querySelector("tbody").textContent, chosen],
            await api.command(["RAFT.STATUS", "node"], { node: "n2" }).then(Object.keys),
        ];
    }""")
    assert found[:4] == [True, True, ["1.5 KiB", "3 min 20 s", "250 µs", "1.23M"], ["<i>0", "b"]]
    assert found[4] == ["node"]


def test_a_stream_reconnects_until_it_is_refused(console):
    page = console.open("commands")
    bodies = [
        ': keep-alive\n\ndata: "a\u2028"\n\ndata: 2\n\n',
        'data: 3\n\nevent: problem\ndata: {"status": 403, "code": "NOPERM"}\n\n',
    ]
    page.route("**/events", lambda route: route.fulfill(body=bodies.pop(0), content_type="text/event-stream"))
    seen = page.evaluate("""async () => {
        const { stream } = await import("/console/lib/live.js");
        const seen = [];
        const note = (item) => seen.push(item);
        await stream("/events", { signal: new AbortController().signal, onEvent: note, onState: note });
        return seen;
    }""")
    assert seen == ["connecting", "live", "a\u2028", 2, "reconnecting", "live", 3, "failed"]


def test_another_views_styles_do_not_change_the_cluster_view(console):
    page = console.open("cluster")
    cell = page.locator(".log-cells > *").first
    expect(cell).to_have_css("padding-left", "0px")
    page.get_by_role("link", name="Commands").click()
    expect(page.get_by_label("Command", exact=True)).to_be_visible()
    page.go_back()
    expect(cell).to_have_css("padding-left", "0px")


def test_a_narrow_window_shows_the_whole_navigation(console):
    console.page.set_viewport_size({"width": 380, "height": 700})
    expect(console.open("commands").get_by_role("link", name="Faults")).to_be_in_viewport(ratio=0.99)


def test_links_between_data_and_eventual_keep_the_key(console):
    key = "a/b?c#d%20&e+ é"
    console.webs[0]("POST /commands?db=1", {"commands": [["SET", key, "linked"]]})
    page = console.open("data?db=carts")
    page.get_by_role("link", name=key).click()
    page.get_by_role("link", name="Compare nodes").click()
    expect(page.locator("td[data-node]")).to_have_text(["linked"] * 3)
    page.get_by_role("link", name="Open in Data").click()
    expect(page.get_by_label("Open key")).to_contain_text("linked")


def test_a_link_to_an_unknown_database_opens_no_key(console):
    ask(console.cluster, "SET", "k", "in database 0")
    page = console.open("data?db=missing&key=k")
    expect(page.get_by_text('There is no database "missing"')).to_be_visible()
    expect(page.get_by_text("Select a key")).to_be_visible()


def test_a_key_opened_without_a_quorum_appears_after_healing(console):
    place = console.cluster.follower()
    ask(console.cluster, "SET", "k", "patient")
    ask(console.cluster, "FAULT", "CUT", "*", at=place)
    pane = console.open("data?key=k", at=place).get_by_label("Open key")
    expect(pane).to_contain_text("Waiting for the cluster")
    ask(console.cluster, "FAULT", "HEAL", at=place)
    expect(pane).to_contain_text("patient")
