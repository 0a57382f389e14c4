"""Each command either stays within the memory budget of its request, or is refused before it changes anything.

The calls are those of the complexity benchmark, which has one for every data command, and further ones with large counts.
"""

from __future__ import annotations

import tracemalloc
from itertools import islice, starmap

import pytest

from benchmarks.complexity import rows_of
from benchmarks.complexity_rows import DATA_SETS
from raftkv.commands import geo, lists, registry, request_memory
from raftkv.errors import CommandError
from raftkv.machine.memory import ceiling_group, jobs_group
from raftkv.protocol.encoder import encode
from raftkv.store.index_builds import finish_builds
from raftkv.store.jobs import JobLimits
from raftkv.store.rdb.footer import with_footer
from raftkv.store.rdb.primitives import length
from raftkv.store.sizes import total_bytes
from raftkv.versions import V10
from tests.unit.history.command_node import Node

SIZE, BUDGET = 8000, 100_000
PEAK_MAX = 3 * BUDGET
"""Less than one short string for each element."""
COPIES = {
    "KEYS *",
    "DUMP h",
    "DUMP l",
    "DUMP s",
    "COPY h out REPLACE",
    "JSON.GET j",
    "VSIM v ELE m1",
    "CMS.MERGE s 1 s",
}
"""These need at most one copy of the data that they read, for which the capacity page leaves room."""
FURTHER = {
    "BITCOUNT s": "SETRANGE n 9999999 x | SETBIT n 99999999 1 | BITFIELD n SET u8 99999999 1 | DUMP s",
    "HGETALL h": "HSCAN h 0 COUNT 9999 | HRANDFIELD h 7000 WITHVALUES | HGETALL e",
    "LRANGE l 0 -1": "LPOP l 9999 | BLMPOP 1 1 l LEFT COUNT 9999 | SORT l BY no | SORT l LIMIT 0 1 | DUMP l",
    "SMEMBERS s": "SSCAN s 0 COUNT 9999 | SRANDMEMBER s 7000 | SINTER s s | SPOP s 7000 | ZINTER 2 s few | DUMP s",
    "ZRANGE z 0 -1": """ZSCAN z 0 COUNT 9999 | ZRANDMEMBER z 7000 | ZDIFF 1 z | ZRANGESTORE out z 0 -1 | ZPOPMAX z 9999
        | ZMPOP 1 z MIN COUNT 9999 | ZREMRANGEBYRANK z 1 -1""",
    "XRANGE x - +": """XREAD STREAMS x 0 | XREADGROUP GROUP g new STREAMS x > | XREADGROUP GROUP g c STREAMS read 0
        | XINFO STREAM read FULL COUNT 0 | XPENDING read g - + 9999 | XAUTOCLAIM read g d 0 0 COUNT 9999""",
}
"""By the first linear row of the data set."""


def calls_of(data):
    linear = [row.text.partition("<-")[0].strip().replace("#", "1") for row in rows_of(data) if row.is_linear]
    return [*linear, *filter(None, map(str.strip, FURTHER.get(linear[0], "").split("|")))]


def peak_of(node, call):
    tracemalloc.start()
    try:
        return node.write(call), tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.extended
@pytest.mark.parametrize("data", [data for data in DATA_SETS if data.linear], ids=lambda data: calls_of(data)[0])
def test_a_command_on_a_large_value_fits_or_is_refused(monkeypatch, data):
    for module in (registry, geo, lists, request_memory):
        monkeypatch.setattr(module, "UNCHECKED_ELEMENTS_MAX", 256)
    node, fill = Node(), iter(data.fill(SIZE))
    while batch := [[*call] for call in islice(fill, 500)]:
        node.apply(*batch)
    node.apply_group(ceiling_group(0, 0))
    node.apply_group(jobs_group(JobLimits(False, (), 1 << 30, 0, BUDGET)))
    data_bytes = sum(starmap(total_bytes, node.machine.keyspace[0].items()))
    snapshot, too_large = [*node.machine.dump()], {}
    for call in calls_of(data):
        node.machine.load(iter(snapshot))
        finish_builds(node.machine.keyspace[0])
        before = node.machine.digest()[0]
        reply, peak = peak_of(node, call)
        if isinstance(reply, CommandError):
            assert node.machine.digest()[0] == before, call
        if peak > (max(PEAK_MAX, data_bytes) if call in COPIES else PEAK_MAX):
            too_large[call] = peak
    assert not too_large


@pytest.mark.parametrize("call", ["LRANGE l 1 {}", "LPOP l {}"])
def test_the_elements_of_a_reply_leave_room_for_its_encoding(call):
    node, budget, accepted = Node(["RPUSH", "l", *(f"{number:010}" for number in range(70_000))]), 2_000_000, 0
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, budget)))
    for count in (20_000, 35_000):
        reply, peak = peak_of(node, call.format(count))
        if not isinstance(reply, CommandError):
            assert peak + 2 * len(encode(reply, 2)) < budget  # the client's buffer gets a copy
            accepted += 1
    assert accepted


@pytest.mark.parametrize(
    ("fill", "call"),
    [
        ("RPUSH k #", "LRANGE k 0 -1"),
        ("RPUSH k #", "LPOP k 99999"),
        ("SADD k #", "SMEMBERS k"),
        ("HSET k # #", "HGETALL k"),
        ("ZADD k 1 #", "ZRANGE k 0 -1"),
    ],
)
@pytest.mark.parametrize("size", [10, 200])
def test_long_elements_count_with_their_length(fill, call, size):
    name, key, *row = fill.split()
    node = Node([name, key, *(word.replace("#", f"{at:0{size}}") for at in range(17_000) for word in row)])
    node.apply_group(jobs_group(JobLimits(False, (), 0, 0, 6_000_000)))
    assert isinstance(node.write(call), CommandError) == (size == 200)


def compressed_zeros(repeats):
    body = b"\0\0" + b"\xe0\xff\0" * repeats  # one literal byte, and back references of 264
    return with_footer(b"\0\xc3" + length(len(body)) + length(1 + 264 * repeats) + body)


@pytest.mark.parametrize(
    "call",
    [
        ["RESTORE", "k", 0, compressed_zeros(4000)],
        ["JSON.SET", "k", "$", str([{}] * 6000)],
        ["JSON.SET", "j", "$[*]", str([{}] * 60)],
        ["JSON.GET", "j", "INDENT", " " * 6000, "$"],
        ["XCLAIM", "x", "g", "c", 0, *["2-0"] * 100, "FORCE"],
        ["XRANGE", "x", "-", "+"],
        ["HMGET", 0, *["f"] * 20_000],
        ["GEOPOS", "g", *["m"] * 20_000],
        ["JSON.GET", "j", *["$[0]"] * 20_000],
        ["JSON.MGET", *["long"] * 100, "$"],
        ["FT.AGGREGATE", "i", "*", "APPLY", f"upper('{'x' * 6000}')", "AS", "text"],
    ],
    ids=lambda call: call[0],
)
def test_short_arguments_cannot_expand_beyond_the_budget(call):
    node = Node(["JSON.SET", "j", "$", str([0] * 100)], ["JSON.SET", "long", "$", f'"{"x" * 6000}"'])
    node.apply(
        "XADD x 1 f v", *(["XADD", "x", 2 + number, *["name"] * 1000] for number in range(101)), "XGROUP CREATE x g 0"
    )
    node.apply("FT.CREATE i SCHEMA f TAG", *(f"HSET {number} f v" for number in range(100)))
    node.apply_group(jobs_group(JobLimits(False, (), 1 << 30, 0, BUDGET)))
    assert str(node.write(call)).startswith("OOM this request needs more than")
    assert not isinstance(node.write(call, version=V10), CommandError)
