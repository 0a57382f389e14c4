"""The Eventual view, in a browser."""

from __future__ import annotations

import re

from playwright.sync_api import expect

from tests.integration.console.conftest import Console
from tests.integration.console.eventual import partition, run, wait_converged
from tests.integration.web import serving

MARKUP = "<img src=x onerror=alert(1)><b>bold</b>"


def write(page, node, value):
    page.get_by_label("Write on").select_option(node)
    page.get_by_label("Value", exact=True).fill(value)
    page.get_by_role("button", name="Write").click()
    expect(page.get_by_text(f"{node} accepted SET")).to_be_visible()


def values(scope):
    return scope.get_by_role("table", name="Value on each node").locator("td[data-node]")


def test_partition_diverge_heal_and_restore(console):
    page = console.open("eventual?db=carts&key=owner")
    main, dialog = page.get_by_role("main"), page.get_by_role("dialog")
    expect(page.get_by_text("This key does not exist yet.")).to_be_visible()
    page.get_by_role("button", name="Isolate").click()
    dialog.get_by_role("button", name="Isolate").click()
    expect(page.locator('[data-link="n1 n3"]')).to_contain_text("Disconnected")
    write(page, "n1", "ada")
    write(page, "n3", "grace")
    expect(values(main)).to_have_text(["ada", "ada", "grace"])
    expect(page.get_by_text("Diverged")).to_be_visible()
    expect(page.get_by_role("img", name="differs")).to_be_visible()
    expect(page.locator('[data-link="n3 n1"]')).to_contain_text(re.compile(r"≤ \d+ operations? waiting"))
    console.screenshot("eventual-diverged")

    page.get_by_role("button", name="Heal all").click()
    expect(values(main)).to_have_text(["grace"] * 3)
    expect(page.get_by_text("Converged")).to_be_visible()
    page.get_by_label("Only this key").check()
    row = page.get_by_role("table", name="Conflict inbox").get_by_role("row").filter(has_text="owner")
    expect(row).to_contain_text("adaon n1")
    row.get_by_role("button", name="Restore").click()
    expect(values(dialog)).to_have_text(["grace"] * 3)

    run(console.webs[1], ["SET", "owner", "edsger"])
    wait_converged(console.webs[0], "owner")
    dialog.get_by_role("button", name="Restore").click()
    expect(dialog).to_contain_text("The key changed while you were deciding")
    expect(values(dialog)).to_have_text(["edsger"] * 3)
    console.screenshot("eventual-restore")
    dialog.get_by_role("button", name="Restore").click()
    expect(values(main)).to_have_text(["ada"] * 3)
    expect(row).to_contain_text("Current value")


def test_markup_stays_text_and_a_reader_cannot_write(console):
    with partition(console.webs):
        run(console.webs[0], ["HSET", MARKUP, MARKUP, f"lost {MARKUP}", "raw", {"base64": "/wA="}])
        run(console.webs[2], ["HSET", MARKUP, MARKUP, f"won {MARKUP}"])
    wait_converged(console.webs[0], MARKUP)
    page = console.open("eventual", user="reader")
    row = page.get_by_role("table", name="Conflict inbox").get_by_role("row").filter(has_text=f"lost {MARKUP}")
    row.get_by_role("button", name=MARKUP).click()
    expect(values(page)).to_have_text([f"won {MARKUP}"] * 3 + [r"\xff\x00"] * 3)
    expect(page.get_by_label("Key", exact=True)).to_have_value(MARKUP)
    expect(page.get_by_role("main").locator("img, b")).to_have_count(0)
    for name in ("Write", "Restore", "Isolate"):
        expect(page.get_by_role("button", name=name)).to_have_count(0)
    console.screenshot("eventual-inbox")


def test_instructions_lead_to_an_eventual_database(browser, tmp_path):
    with serving(tmp_path, 1) as (cluster, webs), browser.new_context() as context:
        run(webs[0], ["SET", "taken", "1"])
        console = Console(context.new_page(), cluster, webs)
        page = console.open("eventual", user=None)
        expect(page.get_by_text('make run ARGS="--eventual 2"')).to_be_visible()
        console.screenshot("eventual-empty")
        cluster.kill(0)
        cluster.extra_args[0] += ["--eventual", "2"]
        cluster.start(0)
        expect(page.get_by_text("Converged")).to_be_visible()
        assert console.problems == []
