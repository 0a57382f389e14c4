"""The Commands view."""

from __future__ import annotations

from playwright.sync_api import expect

from raftkv.protocol.inline import split_inline
from tests.integration.web import ask

MARKUP = "<img src=x onerror=alert(1)>"


def run(page, line):
    """Enter a line, and return the element for its reply."""
    page.get_by_label("Command", exact=True).fill(line)
    page.keyboard.press("Enter")
    return page.locator(".entry-reply").last


def test_replies_look_as_in_redis_cli_and_stay_text(console):
    page = console.open("commands")
    expect(page.get_by_text("Run a command")).to_be_visible()
    console.screenshot("commands-empty")
    for line, reply in (
        (rf'SET k "{MARKUP}\xff\n\xe2\x80\xae é"', "OK"),
        ("GET k", rf'"{MARKUP}\xff\n\xe2\x80\xae é"'),
        ("GET missing", "(nil)"),
        ("INCRBY n 9007199254740993", "(integer) 9007199254740993"),
        ("HSET h name ada city London", "(integer) 2"),
        ("HGETALL h", '1# "name" => "ada"2# "city" => "London"'),
        ("LPOP k", "(error) WRONGTYPE Operation against a key holding the wrong kind of value"),
    ):
        expect(run(page, line)).to_have_text(reply)
    expect(run(page, "MONITOR")).to_contain_text("lasting connection")
    assert page.locator("main img").count() == 0
    page.keyboard.type("zra")
    console.screenshot("commands")


def test_quoting_is_that_of_redis(console):
    lines = [r'a "b c" d', r"""  a"\x41\q\\\"" 'x\'y\n' "" """, r'"\xZZ" é', '"a', '"a"b', r"'a\'"]
    page = console.open("commands")
    script = """async (lines) => {
        const { splitLine } = await import("/console/views/commands/syntax.js");
        return lines.map((line) => { try { return splitLine(line).map((word) => [...word]); } catch { return null; } });
    }"""
    expected = [[list(word) for word in split_inline(line.encode())] for line in lines[:3]]
    assert page.evaluate(script, lines) == [*expected, None, None, None]


def test_completion_history_targets_transactions_and_confirmation(console):
    page = console.open("commands")
    prompt = page.get_by_label("Command", exact=True)
    prompt.fill("incrbyf")
    page.keyboard.press("Tab")
    expect(prompt).to_have_value("INCRBYFLOAT ")
    expect(page.locator(".prompt-ghost")).to_contain_text("key increment")
    page.get_by_label("Node", exact=True).select_option("n3")
    expect(run(page, "RAFT.STATUS node")).to_contain_text('"n3"')
    page.keyboard.press("ArrowUp")
    expect(prompt).to_have_value("RAFT.STATUS node")
    for line in ("MULTI", "INCR n", "INCR n"):
        run(page, line)
    expect(run(page, "EXEC")).to_have_text("1) (integer) 12) (integer) 2")
    reply = run(page, "flushall")
    expect(page.get_by_role("dialog")).to_be_visible()
    console.screenshot("confirm")
    page.keyboard.press("Enter")
    expect(reply).to_have_text("(not run)")
    assert ask(console.cluster, "GET", "n") == b"2"
    reply = run(page, "flushall")
    page.get_by_role("button", name="Run FLUSHALL").click()
    expect(reply).to_have_text("OK")
    assert ask(console.cluster, "GET", "n") is None
    run(page, "SELECT jobs")
    expect(page.locator(".prompt .prompt-label")).to_have_text("n3[2]>")
