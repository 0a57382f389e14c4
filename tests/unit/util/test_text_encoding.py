"""Text decodes the same regardless of its byte order mark."""

from __future__ import annotations

import codecs
import io
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.cli.app import _lines
from raftkv.config import load
from raftkv.util.text_encoding import Utf8Stream, read_text

SAVED = {
    "plain": lambda text: text.encode(),
    "utf-8 with a mark": lambda text: codecs.BOM_UTF8 + text.encode(),
    "utf-16, little end first": lambda text: codecs.BOM_UTF16_LE + text.encode("utf-16-le"),
    "utf-16, big end first": lambda text: codecs.BOM_UTF16_BE + text.encode("utf-16-be"),
    "utf-32": lambda text: codecs.BOM_UTF32_LE + text.encode("utf-32-le"),
}
each_form = pytest.mark.parametrize("save", SAVED.values(), ids=SAVED)


@each_form
def test_settings_and_secrets(save, tmp_path):
    (tmp_path / "secret").write_bytes(save("größe\r\n"))
    file = tmp_path / "raftkv.toml"
    file.write_bytes(save(f'maxclients = 7\r\nrequirepass_file = "{tmp_path}/secret"\r\n'))
    settings = load(file=file, env={}, flags={})
    assert (settings.maxclients, settings.requirepass) == (7, "größe")
    assert read_text(tmp_path / "secret") == "größe\r\n"


@each_form
def test_commands_of_a_file(save):
    assert [*_lines(io.BytesIO(save("SET k ä\r\nGET k\r\n")))] == ["SET k ä\n", "GET k\n"]


@each_form
@given(cuts=st.lists(st.integers(1, 5), max_size=20))
def test_a_stream_in_pieces(save, cuts):
    data, stream, out = save("SET k ä\r\nGET k\r\n"), Utf8Stream(), b""
    for size in cuts:
        out += stream.feed(data[:size]) if data else b""
        data = data[size:]
    out += stream.feed(data) if data else b""
    assert out + stream.feed(b"") == "SET k ä\r\nGET k\r\n".encode()


@given(data=st.binary())
def test_binary_data_passes_unchanged(data):
    """Values in a mass insertion are arbitrary bytes."""
    stream, sent = Utf8Stream(), b"*1\r\n$" + data
    assert stream.feed(sent) + stream.feed(b"") == sent


def test_the_smallest_input(monkeypatch):
    stream = Utf8Stream()
    assert stream.feed(b"x") + stream.feed(b"") == b"x"
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"")))
    assert [*_lines(sys.stdin.buffer)] == []
