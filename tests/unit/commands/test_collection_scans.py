"""HSCAN, SSCAN and ZSCAN return every name that stays, also if the key gets another value during the scan."""

from __future__ import annotations

from random import Random
from zlib import crc32

import pytest

from raftkv.commands.registry import Context, lookup
from raftkv.commands.traits import ExecutedCommand
from raftkv.fast.containers import sets
from raftkv.store.keyspace import Keyspace
from raftkv.util.undo import undo
from raftkv.versions import V10, V11

NAMES = [b"user%d" % number for number in range(1000)]
NUMBERS = [b"%d" % number for number in range(300)]  # C packs these
ADD = {"HSCAN": "HSET", "SSCAN": "SADD", "ZSCAN": "ZADD"}


def run(ctx, line, *more):
    argv = [*line.encode().split(), *more]
    return lookup(argv).function(ctx, argv)


def fill(ctx, scan, key, names):
    rows = {"HSCAN": lambda name: (name, b"1"), "SSCAN": lambda name: (name,), "ZSCAN": lambda name: (b"1", name)}
    run(ctx, f"{ADD[scan]} {key}", *(word for name in names for word in rows[scan](name)))


def scan_around(ctx, scan, change, count=100):
    """Return the pages of a scan of ``k`` that calls ``change`` after its first page."""
    cursor, pages = 0, []
    while cursor or not pages:
        cursor, page = run(ctx, f"{scan} k {cursor} COUNT {count}")
        cursor = int(cursor)
        pages.append(page if scan == "SSCAN" else page[::2])
        if len(pages) == 1:
            assert cursor
            change()
    return pages


def names_in(pages):
    return sorted(name for page in pages for name in page)


CHANGES = [
    *((scan, line) for scan in ADD for line in ("RENAME other k", "COPY other k REPLACE", "RESTORE k 0")),
    *(("SSCAN", f"{name}STORE k other k") for name in ("SUNION", "SINTER")),
    ("SSCAN", "SDIFFSTORE k other none"),
    ("ZSCAN", "ZUNIONSTORE k 2 other k"),
    ("ZSCAN", "ZRANGESTORE k other 0 -1"),
    ("HSCAN", "HEXPIRE k 100 FIELDS 1 user1"),
]


@pytest.mark.parametrize("names", [NAMES, NUMBERS], ids=["names", "numbers"])
@pytest.mark.parametrize(("scan", "line"), CHANGES)
def test_a_name_that_stays_is_returned_once(scan, line, names):
    ctx = Context(Keyspace(), version=V11)
    fill(ctx, scan, "k", names)
    fill(ctx, scan, "other", Random(1).sample(names, len(names)))
    more = (run(ctx, "DUMP other"), b"REPLACE") if line.startswith("RESTORE") else ()
    assert names_in(scan_around(ctx, scan, lambda: run(ctx, line, *more))) == sorted(names)


@pytest.mark.parametrize("size", [5, 129, 5000])
@pytest.mark.parametrize("scan", ADD)
def test_the_new_value_may_have_another_size(scan, size):
    ctx, names = Context(Keyspace(), version=V11), [b"user%d" % number for number in range(size)]
    fill(ctx, scan, "k", NAMES)
    fill(ctx, scan, "other", names[::-1])
    assert {*NAMES} & {*names} <= {*names_in(scan_around(ctx, scan, lambda: run(ctx, "RENAME other k")))}


def test_a_scan_of_a_set_examines_each_member_once():
    ctx = Context(Keyspace(), version=V11)
    fill(ctx, "SSCAN", "k", NAMES)
    pages = scan_around(ctx, "SSCAN", lambda: None, count=10)
    assert (len(pages), ctx.examined) == (101, len(NAMES))
    assert max(map(len, pages)) < 30


@pytest.mark.parametrize(("before", "after"), [(V10, V11), (V11, V10)])
def test_a_scan_of_a_set_starts_anew_at_a_cursor_of_the_other_version(before, after):
    ctx = Context(Keyspace(), version=before)
    fill(ctx, "SSCAN", "k", [b"", *NAMES])  # the empty name has the lowest CRC-32
    pages = scan_around(ctx, "SSCAN", lambda: setattr(ctx, "version", after))
    assert names_in(pages[1:]) == sorted([b"", *NAMES])


def test_old_entries_scan_a_set_backwards_and_pay_for_count():
    ctx, argv = Context(Keyspace(), version=V10), b"SSCAN k 0 COUNT 2".split()
    fill(ctx, "SSCAN", "k", [b"a", b"b", b"c"])
    reply = run(ctx, "SSCAN k 0 COUNT 2")
    assert (reply, run(ctx, "SSCAN k 1")) == ([b"1", [b"c", b"b"]], [b"0", [b"a"]])
    assert lookup(argv).script_cost(ExecutedCommand(ctx.db, argv, reply, 3, 0, V10)) == 540


@pytest.mark.parametrize("removed", [10, 1000])
def test_the_index_of_a_set_in_python_follows_changes_and_rollbacks(removed):
    members, log = sets.IndexedSet(NAMES), []

    def check():
        assert sorted(members.names_by_crc(0, 2**31)) == sorted(name for name in members if crc32(name) < 2**31)

    members.save(log)
    for name in NAMES[:removed]:
        members.discard(name)
    members.update(NUMBERS)
    check()
    undo(log, 0)
    check()
    members.update(NUMBERS)
    members.add(b"")
    check()
