"""An index that is restored from a file equals a built one, whatever has happened to the file and the data."""

import json
import struct
from array import array
from random import Random

import pytest
from sortedcontainers import SortedList

import raftkv
from chaos.fuzz.indexes import advance_builds, check_indexes
from raftkv.indexes import serialization
from raftkv.indexes.search_index import SearchIndex
from raftkv.store import index_builds, index_cache
from raftkv.util import cache_file
from raftkv.vectors.table import Row
from tests.unit.commands.json_nodes import Node

VECTOR = "VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
DEFINITIONS = (
    (
        "FT.CREATE h PREFIX 1 k FILTER '@f != \"no\"' LANGUAGE_FIELD l SCORE_FIELD n PAYLOAD_FIELD p SCHEMA t TEXT "
        f"SORTABLE a TAG CASESENSITIVE INDEXMISSING n NUMERIC g GEO s GEOSHAPE v {VECTOR}"
    ),
    f"FT.CREATE j ON JSON SCHEMA $.t AS t TEXT $.n AS n NUMERIC $.s AS s GEOSHAPE FLAT $.v[*] AS v {VECTOR}",
    "JSON.INDEX ADD c $.x PREFIX k",
    "JSON.INDEX ADD c $.n[*] PREFIX k",
)
WORDS = ("running", "runs", "Häuser", "the", "GAP", "x" * 300, "cats")
SHAPES = ("POINT(1 2)", "POLYGON((0 0, 0 1, 1 1, 0 0))")


def write(rng):
    key, texts = f"k{rng.randrange(60)}", [" ".join(rng.choices(WORDS, k=3)) for _ in range(2)]
    fields = {
        "t": texts[0],
        "a": rng.choice(WORDS),
        "n": rng.choice([1, 2.5, "inf", "1e300", "invalid"]),
        "f": rng.choice(["yes", "yes", "yes", "no"]),
        "l": rng.choice(["german", "english"]),
        "p": rng.choice(WORDS),
        "g": f"{rng.random()},1",
        "s": rng.choice(SHAPES),
        "v": struct.pack("<2f", rng.random(), 1),
    }
    document = {
        "t": texts,
        "n": rng.sample([1, 2.5, 1e300], rng.randrange(3)),
        "s": rng.choice(SHAPES),
        "v": [[rng.random(), 1]] * rng.randrange(3),
        "x": rng.choice([None, True, 1, 2**63, "é😀", ""]),
    }
    name = rng.choice([*fields])
    return rng.choice(
        [
            *[("HSET", key, *(word for pair in fields.items() for word in pair))] * 3,
            *[("JSON.SET", key, "$", json.dumps(document))] * 3,
            ("HSET", key, name, fields[name]),
            ("HDEL", key, name),
            ("HEXPIRE", key, 1000, "FIELDS", 1, name),
            ("RENAME", key, f"k{rng.randrange(60)}"),
            ("DEL", key),
        ]
    )


def indexes_of(node):
    return node.machine.keyspace[0].collections.all


class Saved(Node):
    """A node whose indexes have files, which the indexes of later nodes are offered."""

    def __init__(self, folder, rng):
        super().__init__()
        self.folder, self.outcomes, self.fits = folder, [], True
        self.commands = [*DEFINITIONS, *(write(rng) for _ in range(200))]
        assert self.apply(*self.commands)[:4] == ["OK", "OK", 1, 1]
        for index in indexes_of(self):
            assert len(index.keys) > 3
            index_cache.save(folder / str(index.fingerprint), self.machine.keyspace[0], index)

    def _restore_of(self, _number, index):
        path = self.folder / str(index.fingerprint)
        restore = index_cache.FileRestore(path, lambda _: self.fits, lambda _, error: self.outcomes.append(error))
        return restore if path.exists() else None

    def restarted(self, *, from_log=False):
        node = Node()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(index_builds, "restorers", [self._restore_of])
            if from_log:
                node.apply(*self.commands)
            else:
                node.machine.load(self.machine.dump())
        assert not any(index.keys for index in indexes_of(node))
        return node

    def check(self, other):
        for database in other.machine.keyspace.databases + self.machine.keyspace.databases:
            index_builds.finish_builds(database)
        check_indexes("restored", self.machine, other.machine)


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(serialization, "_FRAME_ITEMS", 500)
    monkeypatch.setattr(index_cache, "_STEP_KEYS", 4)


def attributes(value):
    if isinstance(value, dict):
        return {key: attributes(item) for key, item in value.items()}
    if isinstance(value, list | tuple | SortedList):
        return type(value), [*map(attributes, value)]
    if hasattr(value, "__dict__"):
        return attributes(vars(value) | dict.fromkeys(["changes", "_filter", "_paths", "schema", "field", "path"]))
    return repr(value) if isinstance(value, array | float | int | Row) else value


@pytest.mark.parametrize("from_log", [False, True])
def test_a_current_file_restores_every_attribute_and_indexes_nothing(tmp_path, monkeypatch, from_log):
    saved = Saved(tmp_path, Random(0))
    monkeypatch.delattr(SearchIndex, "_store")
    node = saved.restarted(from_log=from_log)
    saved.check(node)
    assert saved.outcomes == [None] * 3
    assert attributes(indexes_of(node)) == attributes(indexes_of(saved))


@pytest.mark.parametrize("seed", range(8))
def test_writes_before_during_and_after_a_restore_are_all_indexed(tmp_path, seed):
    saved = Saved(tmp_path, rng := Random(seed))
    saved.apply(*(write(rng) for _ in range(1 + 20 * seed)))
    node = saved.restarted()
    while any(index.build for index in indexes_of(node)):
        advance_builds(node.machine, 1)
        if rng.random() < seed / 7:
            command = write(rng)
            if rng.random() < 0.2:  # a script is charged for its entries, so it fills the unfinished index
                command = ("EVAL", "return redis.call(unpack(ARGV))", 0, *command)
            assert repr(node.apply(command)) == repr(saved.apply(command))
    saved.check(node)
    assert saved.outcomes == [None] * 3
    commands = [write(rng) for _ in range(100)]
    assert repr(node.apply(*commands)) == repr(saved.apply(*commands))
    saved.check(node)


@pytest.mark.parametrize("steps", [0, 5])
@pytest.mark.parametrize(
    "command",
    [
        "FT.SEARCH h run WITHSCORES",
        "FT.ALTER h SCHEMA ADD p TAG",
        "FT.SYNUPDATE h group cats runs",
        "JSON.INDEX DEL c $.x",
        "JSON.INDEX ADD c $.s PREFIX k",
        "SWAPDB 0 1",
        "FLUSHDB",
    ],
)
def test_a_logged_command_does_not_notice_a_restore(tmp_path, command, steps):
    saved = Saved(tmp_path, Random(0))
    node = saved.restarted()
    for _ in range(steps):
        advance_builds(node.machine, 1)
    assert node(command) == saved(command)
    saved.check(node)
    assert repr(node("FT.SEARCH h cats")) == repr(saved("FT.SEARCH h cats"))


@pytest.mark.parametrize("fault", ["flipped", "cut", "deleted", "exchanged", "release", "memory"])
def test_an_unusable_file_leads_to_a_build(tmp_path, monkeypatch, fault):
    saved = Saved(tmp_path, rng := Random(0))
    node, paths = saved.restarted(from_log=True), [*tmp_path.iterdir()]
    contents = [bytearray(path.read_bytes()) for path in paths]
    for at, (path, content) in enumerate(zip(paths, contents, strict=True)):
        content[rng.randrange(len(content))] ^= fault == "flipped"
        path.write_bytes({"cut": content[:-9], "exchanged": contents[at - 1]}.get(fault, content))
        if fault == "deleted":
            path.unlink()
    if fault == "release":
        monkeypatch.setattr(raftkv, "__version__", "9")
    saved.fits = fault != "memory"
    saved.check(node)
    assert [isinstance(error, ValueError | OSError) for error in saved.outcomes] == [True] * 3


def test_every_changed_byte_and_every_cut_is_detected(tmp_path):
    cache_file.write(path := tmp_path / "file", [[1, b"two"], None], lambda part: part.write_bytes(b"prefix"))
    content = path.read_bytes()
    for at, byte in enumerate(content):
        for damaged in content[:at], content[:at] + bytes([byte ^ 0x80]) + content[at + 1 :]:
            path.write_bytes(damaged)
            with path.open("rb") as file, pytest.raises(ValueError, match=r"."):
                list(cache_file.Reader(file).verify())
