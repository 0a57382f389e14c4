"""Fuzzes the readers of module data: any input gives a value or a documented error, in bounded memory."""

import contextlib
import io
import re
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.errors import CommandError
from raftkv.migration.file_source import ImportSource
from raftkv.store.rdb.reader import ImportedFileError, RdbReader, Source
from raftkv.store.rdb.rebuild import Piece
from tests.unit.migration.module_values import Node, module_value, payload
from tests.unit.migration.test_module_documents import cbor, typed
from tests.unit.migration.test_module_series import SAMPLE, series, steady
from tests.unit.persistence.test_decoders_fuzz import FUZZ

PEAK_BYTES_MAX = 8 << 20
NUMBERS = [
    b"\2\x81" + b"\xff" * 8,
    b"\2\x81\x7f" + b"\xff" * 7,
    b"\2\0",
    b"\4" + b"\xff" * 8,
    b"\4\0\0\0\0\0\0\xf0\x7f",
]
EDITS = st.lists(
    st.tuples(st.integers(0, 2**16), st.integers(0, 9), st.binary(max_size=2) | st.sampled_from(NUMBERS)),
    min_size=1,
    max_size=3,
)


def sample_values(*keys):
    """Cut values out of the sample file, which unlike DUMP payloads have their rules."""
    source = Source(io.BytesIO(SAMPLE), "the sample")
    starts = {key: SAMPLE.index(b"\7%c%b\x81" % (len(key), key)) + 2 + len(key) for key in keys}
    for event in RdbReader(source, skip_unsupported=True):
        if isinstance(event, Piece) and event.key in keys:
            yield SAMPLE[starts[event.key] : source.at]


VALUES = [
    *sample_values(b"wild", b"{late}"),
    steady(40),
    series(1, [b"b", 10, 3, 10, 1.0]),
    cbor("a2616283f4f93e00f6616162c3bc"),
    typed(84, "e", 0.3, 7),
    typed(85, "f", 0.3, 7),
    module_value("ReJSON-RL", 0, 32, 1, 128, b"b", 64, 3, 8, -3, 4, 2.0, 2, b"a"),
]
INDEXES = SAMPLE[: re.search(rb"\xfe\0\xfb", SAMPLE).start()]


def edited(data, edits):
    for position, removed, added in edits:
        at = 9 + position % max(len(data) - 9, 1)
        data = data[:at] + added + data[at + (len(added) if removed > 4 else removed) :]
    return data


@contextlib.contextmanager
def bounded(error):
    tracemalloc.start()
    try:
        with contextlib.suppress(error):
            yield
        assert tracemalloc.get_traced_memory()[1] < PEAK_BYTES_MAX
    finally:
        tracemalloc.stop()


@FUZZ
@given(st.sampled_from(VALUES), EDITS)
def test_payloads(value, edits):
    node = Node()
    with bounded(CommandError):
        node("RESTORE", "k", 0, payload(edited(value, edits)))
        node("RESTORE", "copy", 0, node("DUMP", "k"))
        assert node("DUMP", "copy") == node("DUMP", "k")


@FUZZ
@given(st.sampled_from(VALUES), EDITS)
def test_values_in_files(value, edits):
    with bounded(ImportedFileError):
        Node().load(b"REDIS0012\7\1k" + edited(value, edits) + b"\xff" + bytes(8), skip_unsupported=True)


@pytest.mark.extended
@FUZZ
@given(EDITS)
def test_indexes(edits):
    with bounded(ImportedFileError):
        [*ImportSource(stream=io.BytesIO(edited(INDEXES, edits) + b"\xff" + bytes(8)), skip_unsupported=True)]
