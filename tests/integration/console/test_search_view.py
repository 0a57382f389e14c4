"""The Search view."""

from __future__ import annotations

from playwright.sync_api import expect

from tests.integration.web import ask

MARKUP = "<img src=x onerror=alert(1)>"


def search(page, query):
    page.get_by_role("searchbox", name="Query").fill(query)
    page.get_by_role("searchbox", name="Query").press("Enter")
    return page.get_by_role("region", name="Results")


def test_indexes_are_listed_and_queried(console):
    page = console.open("search", user="reader")
    expect(page.get_by_text("This database has no search indexes")).to_be_visible()
    ask(console.cluster, "FT.CREATE", "books", "PREFIX", 1, "book:", "SCHEMA", "title", "TEXT", "year", "NUMERIC")
    ask(console.cluster, "FT.CREATE", MARKUP, "PREFIX", 1, "note:", "SCHEMA", "text", "TEXT")
    for number in range(25):
        ask(console.cluster, "HSET", f"book:{number:02}", "title", f"sand {MARKUP}", "year", 1950 + number)
    ask(console.cluster, "HSET", "book:bad", "year", "unknown")
    listed = page.get_by_role("table", name="Search indexes").get_by_role("row").filter(has_text="books")
    expect(listed.get_by_role("cell").nth(2)).to_have_text("25")
    expect(listed.get_by_role("cell").nth(3)).to_have_text("1")
    expect(listed).to_contain_text("Complete")
    expect(page.get_by_role("button", name=MARKUP)).to_be_visible()

    listed.get_by_role("button").click()
    results = search(page, "sand")
    expect(results).to_contain_text("1 to 20 of 25 matches")
    expect(results).to_contain_text(MARKUP)
    console.screenshot("search")
    results.get_by_role("button", name="Next").click()
    expect(results.get_by_role("link")).to_have_text([f"book:{number}" for number in range(20, 25)])
    expect(search(page, "@year:[1950").get_by_role("alert")).to_contain_text("Syntax error")
    expect(search(page, "@year == 1953").get_by_role("link")).to_have_text(["book:03"])

    page.reload()  # the address holds the index and the query
    page.get_by_role("link", name="book:03").click()
    expect(page.get_by_role("heading", name="Data")).to_be_visible()
    expect(page.locator(".value")).to_contain_text("1953")


def test_a_build_shows_its_progress_and_why_it_is_paused(console):
    cluster = console.cluster
    words = " ".join(f"w{number}" for number in range(2000))
    for number in range(200):
        ask(cluster, "HSET", f"page:{number}", "text", words.replace("w", f"w{number}x"))
    ask(cluster, "CONFIG", "SET", "maxmemory", "24mb")
    try:
        ask(cluster, "FT.CREATE", "pages", "SCHEMA", "text", "TEXT")
        page = console.open("search")
        expect(page.get_by_text("Paused at maxmemory")).to_be_visible()
        assert 0 < float(page.get_by_role("progressbar").get_attribute("value") or 0) < 1
        ask(cluster, "FT.DROPINDEX", "pages")
    finally:
        ask(cluster, "CONFIG", "SET", "maxmemory", "0")
    expect(page.get_by_text("This database has no search indexes")).to_be_visible()
    expect(page.get_by_role("searchbox")).to_have_count(0)
