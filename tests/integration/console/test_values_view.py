"""The viewers and editors of the Data view."""

from __future__ import annotations

import re

import pytest
from playwright.sync_api import expect

from tests.integration.console.eventual import run
from tests.integration.web import ask

MARKUP = "<img src=x onerror=alert(1)><b>bold</b>"


def open_key(console, key="k", db=0, **how):
    return console.open(f"data?db={db}&key={key}", **how).locator(".value")


def press(within, name):
    within.get_by_role("button", name=name, exact=True).click()


def box(value, label):
    return value.get_by_role("textbox", name=label, exact=True)


def row(value, text):
    return value.get_by_role("row").filter(has_text=text)


def save(value, button="Save", **texts):
    for label, text in texts.items():
        box(value, label).fill(text)
    press(value, button)
    expect(value.locator("form")).to_have_count(0)


def remove(value, text):
    press(row(value, text), "Remove")
    press(value.page.get_by_role("dialog"), "Remove")
    expect(row(value, text)).to_have_count(0)


def test_a_string_keeps_its_bytes_and_ttl(console):
    stored = b"\xef\xbb\xbfa\r\nb\0\\n\xff" + MARKUP.encode()
    ask(console.cluster, "SET", "k", stored, "EX", 1000)
    value = open_key(console)
    expect(value).to_contain_text("00000000  ef bb bf 61 0d 0a")
    console.screenshot("values-hex")
    value.get_by_role("tab", name="Text").click()
    expect(value).to_contain_text(MARKUP)
    press(value, "Edit")
    notation = value.get_by_label("Notation of value")
    for label in ("Hex", "Text", "Escaped"):  # Text is refused
        notation.select_option(label=label)
    save(value, Value=box(value, "Value").input_value() + "!")
    assert ask(console.cluster, "GET", "k") == stored + b"!"
    assert ask(console.cluster, "TTL", "k") > 0


def test_a_conflict_shows_both_versions(console):
    ask(console.cluster, "SET", "k", "first")
    value = open_key(console)
    expect(value).to_contain_text("first")
    ask(console.cluster, "SET", "k", "second", at=1)
    expect(value).to_contain_text("second")
    press(value, "Edit")
    box(value, "Value").fill("mine")
    for theirs, button in ((MARKUP, "Save"), ("once more", "Overwrite with my version")):
        ask(console.cluster, "SET", "k", theirs, at=1)
        press(value, button)
        expect(value.get_by_role("region", name="Stored now")).to_have_text(theirs)
        expect(value.get_by_role("region", name="Your version")).to_have_text("mine")
        assert ask(console.cluster, "GET", "k") == theirs.encode()
    console.screenshot("values-conflict")
    save(value, "Overwrite with my version")
    assert ask(console.cluster, "GET", "k") == b"mine"


def test_a_long_string_is_edited_by_range(console):
    ask(console.cluster, "SETRANGE", "k", 2_000_000, "end")
    value = open_key(console)
    value.get_by_label("Offset").fill("2000000")
    value.get_by_label("Offset").press("Enter")
    expect(value.get_by_role("region", name="Content")).to_have_text("end")
    press(value, "Edit")
    box(value, "Value").fill("longer")
    press(value, "Save")
    expect(value).to_contain_text("must keep its 3 bytes")
    save(value, Value="END")
    assert ask(console.cluster, "GETRANGE", "k", 1_999_999, -1) == b"\0END"


def test_hash(console):
    ask(console.cluster, "HSET", "k", "name", MARKUP)
    ask(console.cluster, "EXPIRE", "k", 1000)
    ask(console.cluster, "HEXPIREAT", "k", 4102444800, "FIELDS", 1, "name")
    value = open_key(console)
    press(row(value, MARKUP), "Edit")
    save(value, Field="title", Value="Ada")
    press(value, "Add field")
    save(value, Field="city", Value="London")
    press(row(value, "city"), "Edit")
    ask(console.cluster, "HSET", "k", "photo", b"\xff" * 100_000)  # another field is no conflict
    save(value, Value="Paris")
    expect(row(value, "photo")).to_contain_text("97.7 KiB")
    expect(row(value, "title")).to_contain_text(re.compile("Expires (2099-12-31|2100-01-01)"))  # in local time
    expect(row(value, "city")).not_to_contain_text("Expires")
    console.screenshot("values-hash")
    remove(value, "photo")
    assert ask(console.cluster, "HGETALL", "k") == [b"title", b"Ada", b"city", b"Paris"]
    assert ask(console.cluster, "HEXPIRETIME", "k", "FIELDS", 2, "title", "city") == [4102444800, -1]
    assert ask(console.cluster, "TTL", "k") > 0


def test_list(console):
    ask(console.cluster, "RPUSH", "k", *(f"job-{n % 200}." for n in range(300)))
    value = open_key(console)
    for page in (2, 3):
        press(value, "Next")
        expect(value).to_contain_text(f"Page {page}")
    remove(value, "job-0.")
    press(row(value, "job-1."), "Edit")
    save(value, Element="edited")
    press(value, "Append")
    save(value, Element="last")
    assert [ask(console.cluster, "LINDEX", "k", at) for at in (0, 200, -1)] == [b"job-0.", b"edited", b"last"]

    press(row(value, "edited"), "Remove")
    ask(console.cluster, "LPOP", "k")
    press(console.page.get_by_role("dialog"), "Remove")
    expect(console.page.get_by_role("region", name="Stored now")).to_have_text("job-2.")
    assert ask(console.cluster, "LLEN", "k") == 299


def test_set(console):
    long = "[long*" + "x" * 1000
    ask(console.cluster, "SADD", "k", long, *(f"tag-{n}." for n in range(500)))
    value = open_key(console)
    value.get_by_role("searchbox").fill("*long*")
    value.get_by_role("searchbox").press("Enter")
    expect(value.get_by_role("row")).to_have_count(2)
    press(row(value, "long"), "Edit")
    expect(box(value, "Member")).to_have_value(long)
    save(value, Member="no longer")
    press(value, "Add member")
    save(value, Member="along")
    remove(value, "no longer")
    assert ask(console.cluster, "SMISMEMBER", "k", long, "no longer", "along") == [0, 0, 1]


def test_sorted_set(console):
    ask(console.cluster, "ZADD", "k", "0.1", "ada", "inf", "bob")
    value = open_key(console)
    press(row(value, "ada"), "Edit")
    box(value, "Member").fill("eve")
    box(value, "Score").fill("1e999")
    press(value, "Save")
    expect(value).to_contain_text("range of a double")
    save(value, Score="2.5")
    press(value, "Add member")
    save(value, Member="cy", Score="-1")
    expect(row(value, "cy")).to_be_visible()
    console.screenshot("values-zset")
    remove(value, "bob")
    assert ask(console.cluster, "ZRANGE", "k", 0, -1, "WITHSCORES") == [b"cy", b"-1", b"eve", b"2.5"]


def test_stream(console):
    ask(console.cluster, "XADD", "k", "1-1", "note", MARKUP)
    value = open_key(console)
    press(value, "Add entry")
    save(value, Field="sensor", Value="21.5")
    expect(row(value, "sensor")).to_be_visible()
    console.screenshot("values-stream")
    press(row(value, MARKUP), "View")
    expect(console.page.get_by_role("dialog")).to_contain_text(MARKUP)
    press(console.page.get_by_role("dialog"), "Close")
    remove(value, MARKUP)
    value.get_by_role("tab", name="Consumer groups").click()
    press(value, "Add group")
    value.get_by_label("Deliver after").fill("0")
    save(value, Group="billing")
    ask(console.cluster, "XREADGROUP", "GROUP", "billing", "worker-1", "STREAMS", "k", ">")
    press(value, "billing")
    expect(value).to_contain_text("1 pending entry")
    console.screenshot("values-group")
    remove(value.locator(".value-collection").last, "worker-1")
    assert (ask(console.cluster, "XLEN", "k"), ask(console.cluster, "XPENDING", "k", "billing")[0]) == (1, 0)


def test_a_document_keeps_large_numbers(console):
    stored = f'{{"id":9007199254740993,"2":1.0,"note":"{MARKUP}","tags":[],"paid":false}}'
    ask(console.cluster, "JSON.SET", "k", "$", stored)
    ask(console.cluster, "EXPIRE", "k", 1000)
    value = open_key(console)
    expect(value).to_contain_text('"id": 9007199254740993')
    expect(value).to_contain_text(MARKUP)
    console.screenshot("values-json")
    press(value, "Edit")
    save(value, JSON=box(value, "JSON").input_value().replace("false", "true"))
    assert ask(console.cluster, "JSON.GET", "k") == stored.replace("false", "true").encode()
    assert ask(console.cluster, "TTL", "k") > 0


def test_a_large_document_is_browsed_by_path(console):
    ask(console.cluster, "JSON.SET", "k", "$", f'{{"a.\\"b\\n":{list(range(100_000))},"c":"text"}}')
    value = open_key(console)
    press(value, "Add member")
    save(value, Name="d", JSON="null")
    remove(value, "text")
    press(value, "[ 100,000 elements ]")
    value.get_by_label("Go to index").fill("-1")
    value.get_by_label("Go to index").press("Enter")
    press(row(value, "99999"), "Edit")
    save(value, JSON="9007199254740993")
    console.screenshot("values-path")
    assert ask(console.cluster, "JSON.GET", "k", "$.*[-1]") == b"[9007199254740993]"
    assert ask(console.cluster, "JSON.OBJKEYS", "k") == [b'a."b\n', b"d"]


def test_an_eventual_database_states_its_limit(console):
    web = console.webs[0]
    assert web("POST /kv/k?db=1", {"value": "a", "ttl": 1000}).ok
    value = open_key(console, db=1)
    press(value, "Edit")
    expect(value).to_contain_text("only this node's replica")
    save(value, Value="b")
    assert web("GET /kv/k?db=1").ok == {"value": "b"}
    assert web("GET /ttl/k?db=1").ok["ttl"] > 0


def test_a_hash_is_shown_where_field_ttls_are_refused(console):
    run(console.webs[0], ["HSET", "k", "name", "Ada"])
    expect(row(open_key(console, db=1), "name")).to_contain_text("Ada")


def test_a_reader_can_only_view(console):
    ask(console.cluster, "HSET", "k", "f", '{"n":1}')
    value = open_key(console, user="reader")
    expect(value.get_by_role("button")).to_have_count(1)
    press(value, "View")
    expect(console.page.get_by_role("dialog")).to_contain_text('"n": 1')


def test_huge_elements_shorten_the_page(console):
    ask(console.cluster, "RPUSH", "k", *[b"x" * 1_500_000] * 4)
    value = open_key(console)
    expect(row(value, "1.43 MiB")).to_have_count(2)
    press(row(value, "1.43 MiB").first, "Remove")
    press(console.page.get_by_role("dialog"), "Remove")
    expect(value).to_contain_text("3 elements")


@pytest.mark.soak
@pytest.mark.parametrize("command", ["RPUSH", "SADD", "HSET", "ZADD"])
def test_a_million_elements(console, command):
    with console.cluster.connect(0) as connection:
        for start in range(0, 1_000_000, 20_000):
            copies = 2 if command in {"HSET", "ZADD"} else 1
            connection.request(command, "k", *(n for n in range(start, start + 20_000) for _ in range(copies)))
    value = open_key(console)
    expect(value).to_contain_text("1,000,000")
    press(value, "Next")
    expect(value).to_contain_text("Page 2")
    assert 1 < value.get_by_role("row").count() <= 151


def test_vector_set(console):
    for number in range(150):
        ask(console.cluster, "VADD", "k", "VALUES", 2, 0, number + 1, f"e{number:03}")
    value = open_key(console)
    press(row(value, "e001"), "Edit")
    save(value, Attributes='{"year":1979}')
    expect(row(value, "e001")).to_contain_text("1979")
    remove(value, "e000")
    value.get_by_role("searchbox").fill("e148")
    value.get_by_role("searchbox").press("Enter")
    press(row(value, "e148"), "View")
    expect(value.page.get_by_role("dialog").get_by_role("region", name="Content")).to_have_text("[ 0, 149 ]")
    assert ask(console.cluster, "VRANGE", "k", "-", "+", 1) == [b"e001"]
    console.screenshot("values-vector-set")


def test_time_series(console):
    start = 1_700_000_000_000
    ask(console.cluster, "TS.CREATE", "k")
    value = open_key(console)
    expect(value).to_contain_text("The series has no samples.")
    ask(console.cluster, "TS.MADD", *(word for n in range(150) for word in ("k", start + n, n + 0.25)))
    expect(value).to_contain_text("150 samples")
    expect(value.get_by_role("row").nth(1)).to_contain_text("149.25")
    press(value, "Add sample")
    save(value, **{"Timestamp in ms (* is now)": str(start + 200), "Value": "nan"})
    expect(row(value, str(start + 200))).to_contain_text("nan", ignore_case=True)
    console.screenshot("values-time-series")
    remove(value, "149.25")
    press(value, "Next")
    expect(value.get_by_role("row").last).to_contain_text(str(start))
    value.get_by_role("searchbox").fill(str(start + 7))
    value.get_by_role("searchbox").press("Enter")
    expect(value.get_by_role("row").nth(1)).to_contain_text(str(start + 7))
    assert [time for time, _ in ask(console.cluster, "TS.RANGE", "k", start + 148, "+")] == [start + 148, start + 200]


def test_a_time_series_is_plotted(console):
    start = 1_700_000_000_000
    ask(console.cluster, "TS.ADD", "k", start, -2.5)
    value = open_key(console)
    plot = value.get_by_role("group", name="Plot of the samples")
    expect(plot.locator(".chart-legend [data-series=value] b")).to_have_text("-2.5")

    # A long series comes as buckets, whose maximum still shows a single spike.
    samples = {start + 1000 * n: n % 700 / 100 for n in range(1, 4000)} | {start + 3_999_500: 12, start + 3_999_900: 1}
    ask(console.cluster, "TS.MADD", *(word for sample in samples.items() for word in ("k", *sample)))
    expect(plot).to_contain_text("Buckets of 10 s")
    expect(plot.locator(".chart-legend [data-series=max] b")).to_have_text("12")
    assert plot.locator("path[data-series=avg]").get_attribute("d").count("L") == 399
    console.screenshot("values-time-series-plot")
    plot.hover(position={"x": 10, "y": 60})
    expect(plot.locator(".chart-legend [data-series=min] b")).to_have_text("-2.5")

    plot.get_by_label("Range").select_option(label="Last minute")
    expect(plot).not_to_contain_text("Buckets")
    assert plot.locator("path[data-series=value]").get_attribute("d").count("L") == 61
