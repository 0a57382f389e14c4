"""Parsing and byte helpers of raftkv/fast, in C and in Python. For command execution see test_fast_commands.py."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftkv.commands.registry import TABLE
from raftkv.fast import plain
from raftkv.protocol.encoder import encode_commands
from raftkv.protocol.parser import parse_commands
from tests.unit.examples import examples

compiled = pytest.importorskip("raftkv.fast._fast", reason="no compiler was there when this was installed")
ROOM = 1 << 28
ROOT = Path(__file__).resolve().parents[3]

PIECES = [
    b"*1\r\n", b"*2\r\n", b"*3\r\n", b"*0\r\n", b"*-1\r\n", b"*01\r\n", b"*99999999999999999999\r\n", b"$0\r\n\r\n", b"$1\r\nk\r\n",
    b"$3\r\nSET\r\n", b"$3\r\nget\r\n", b"$2\r\n\r\n\r\n", b"$-1\r\n", b"$5\r\nab\r\n", b"$01\r\nk\r\n", b"$", b"*", b"\r", b"\n", b"\r\n", b"PING\r\n",
]  # fmt: skip
word = st.binary(max_size=12) | st.sampled_from([b"SET", b"get", b"k", b"1"])
anything = st.one_of(
    st.binary(max_size=60),
    st.lists(st.sampled_from(PIECES) | st.binary(max_size=3), max_size=12).map(b"".join),
    st.lists(st.lists(word, min_size=1, max_size=4), max_size=5).map(encode_commands),
    st.tuples(
        st.lists(st.lists(word, min_size=1, max_size=4), max_size=4).map(encode_commands), st.binary(max_size=5)
    ).map(b"".join),
)


@settings(max_examples=examples(400))
@given(anything, st.integers(0, 20), st.integers(0, 5), st.integers(0, 4), st.integers(0, 12))
@example(b"*1\r\n$1\r\n", 0, 5, 5, 5)
@example(b"*2\r\n$1\r\nk\r\n", 0, 5, 5, 5)
@example(b"*1\r\n$18446744073709551617\r\nk\r\n", 0, 5, 2**63 - 1, 2**63 - 1)
@example(b"*18446744073709551617\r\n$1\r\nk\r\n", 0, 5, 2**63 - 1, 2**63 - 1)
def test_c_and_python_parse_any_bytes_alike(data, at, most, words_max, word_bytes_max):
    at = min(at, len(data))
    asked = (at, most, words_max, word_bytes_max)
    found = compiled.parse(data, *asked)
    assert found == plain.parse(data, *asked) == plain.parse(memoryview(data), *asked)
    assert found == compiled.parse(memoryview(data), *asked)
    commands, end = found
    assert encode_commands(commands) == data[at:end]


@settings(max_examples=examples(400))
@given(
    anything
    | st.lists(st.sampled_from([b"PING\r\n", b"*1\r\n$4\r\nPING\r\n", b"*1\r\n$4\r\nping\r\n"]), max_size=4).map(
        b"".join
    )
)
def test_scan_matches_the_parsed_pipeline(data):
    found = compiled.scan(data, ROOM)
    if found is None:
        return
    count, kind, counts, last = found
    if kind == plain.LOCAL:
        assert (count, counts, last) == (data.count(b"PING"), {b"PING": count}, b"PING")
        return
    commands = parse_commands(data)
    names = [argv[0].upper() for argv in commands]
    assert (count, counts, last) == (len(names), Counter(names), names[-1])
    assert kind == (plain.WRITE if any(TABLE[name].write for name in names) else plain.READ)
    assert all(TABLE[name].scope == "data" for name in names)


# ------------------------------------------------------------------ calls
@pytest.mark.parametrize(
    "call",
    [
        lambda: compiled.run(b"", 0, 1),
        lambda: compiled.run(b"", 0, 1, 2, {}, {}, [], None, 0, None, None, 1),
        lambda: compiled.run("text", 0, 1, 2, [], {}, [], None, 0, None, None, 1),
        lambda: compiled.run(b"", 0, 1, 2, [], {}, [], None, "now", None, None, 1),
        lambda: compiled.run(b"", 0, 2**70, 2, [], {}, [], None, 0, None, None, 1),
        lambda: compiled.run_each((), 2, [], {}, [], None, 0, None, None, 1),
        lambda: compiled.scan(b""),
        lambda: compiled.scan(7, 7),
        lambda: compiled.parse(b"", 0),
    ],
)
def test_wrong_arguments_raise(call):
    with pytest.raises((TypeError, OverflowError)):
        call()


@pytest.mark.parametrize(("wanted", "form"), [("", "c"), ("python", "python")])
def test_environment_selects_the_implementation(wanted, form):
    found = subprocess.run(
        [sys.executable, "-c", "from raftkv import fast; print(fast.FORM)"],
        env={"RAFTKV_FAST_PATH": wanted, "PATH": ""},
        capture_output=True,
        text=True,
        check=True,
        cwd=ROOT,
    )
    assert found.stdout.strip() == form


@given(st.binary(max_size=40), st.integers(0, 2**64 - 1))
def test_c_and_python_hash_alike(data, seed):
    assert compiled.murmur(data, seed) == plain.murmur(data, seed)
