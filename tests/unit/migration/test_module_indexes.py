"""Imports of search indexes, from RDB files and from the commands that Redis propagates."""

import io
from contextlib import suppress

import pytest

from raftkv.errors import CommandError
from raftkv.migration.file_source import ImportSource
from raftkv.migration.mirror import Mirror, MirrorBatch, MirrorUnion
from raftkv.protocol.encoder import encode_commands
from raftkv.store.rdb.modules.search import VERSIONS, IndexDefinition
from raftkv.store.rdb.reader import UnsupportedError
from tests.differential import module_data
from tests.unit.migration.module_values import Node, indexes, rdb, tagged
from tests.unit.migration.test_left_out import parse
from tests.unit.migration.test_live_migration import Unreliable
from tests.unit.migration.test_module_series import SAMPLE, confirmed

CREATE = "FT._CREATEIFNX a SCHEMA x TAG"
REFUSED = "FT._CREATEIFNX bad SCHEMA x NEWTYPE"


def index(version, *field):
    """Build an index on hashes with one field, named v."""
    name = [b"v\0", *[0] * (version >= 18)]
    return [b"i\0", 0x53, 1, *name, *field, b"HASH\0", 1, b"\0", 0, 0, 0, 0, 1.0, 0, *[0] * (version >= 24), -1, 0]


def definitions(content, **options):
    events = ImportSource(stream=io.BytesIO(content), **options)
    return [
        b" ".join(argv).decode() for event in events if isinstance(event, IndexDefinition) for argv in event.commands
    ]


def test_the_sample_gives_the_answers_of_redis():
    found = module_data.other_answers(Node().load(SAMPLE))
    assert found == confirmed("saved", found)


@pytest.mark.parametrize("version", VERSIONS)
def test_every_encoding(version):
    field, expected = [8, 1, 0, 2, b";"], "TAG SEPARATOR ; SORTABLE"
    if version >= 19:
        algorithm = [2, 1, 1024] if version >= 22 else [1]
        field = [16, 0, -1, *[12] * (version >= 20), *algorithm, 0, 3, 2, *[0] * (version >= 21), *[9] * (version < 25)]
        field += [7, 33, 11, *[0.0] * (version >= 25), *[1] * (version >= 27)]
        expected = "VECTOR HNSW 12 TYPE FLOAT32 DIM 3 DISTANCE_METRIC COSINE M 7 EF_CONSTRUCTION 33 EF_RUNTIME 11"
    content = rdb(indexes(version, 1, *index(version, *field)))
    assert definitions(content) == [f"FT.CREATE i ON HASH SCORE 1.0 SCHEMA v {expected}"]


def test_a_vamana_field():
    field = [16, 0, -1, 32, 2, 3, 2048, 0, 8, 0, 0, 0x10804, 32, 200, 4, 10, 0.01]
    (command,) = definitions(rdb(indexes(25, 1, *index(25, *field))))
    assert command.endswith(
        "SVS-VAMANA 20 TYPE FLOAT32 DIM 8 DISTANCE_METRIC L2 COMPRESSION LeanVec4x8 TRAINING_THRESHOLD 2048 "
        "GRAPH_MAX_DEGREE 32 CONSTRUCTION_WINDOW_SIZE 200 REDUCE 4 SEARCH_WINDOW_SIZE 10 EPSILON 0.01"
    )


def test_an_index_that_arrives_with_a_slot():
    argv = [b"_FT._RESTOREIFNX", b"SCHEMA", b"25", tagged(*index(25, 2, 0, -1))]
    assert definitions(encode_commands([argv, argv])) == ["FT.CREATE i ON HASH SCORE 1.0 SCHEMA v NUMERIC"]


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (rdb(indexes(28, 1, b"i\0")), r"search indexes \(ft_index0 in encoding 28\)"),
        (rdb(indexes(25, 1, *index(25, 16, 0, -1, 8, 0, 77, 2, 0, 0))), r"search index \(i\).*raftkv replies"),
        (encode_commands(parse(f"{REFUSED}; FT._ALIASADDIFNX b bad; FT.SYNUPDATE b g x y")), r"search index \(bad\)"),
        (encode_commands(parse(f"{CREATE}; FT._DROPINDEXIFX a DD")), r"deletion of the documents.*\(a\)"),
    ],
)
def test_what_cannot_be_defined_is_named(content, named):
    with pytest.raises(UnsupportedError, match=named):
        Node().load(content)
    node = Node().load(content, skip_unsupported=True)
    assert (len(node.skipped), node("FT._LIST")) == (1, [])


def test_indexes_belong_to_database_0():
    content = encode_commands(parse(f"{REFUSED}; FT._DROPINDEXIFX bad _FORCEKEEPDOCS; {CREATE}"))
    assert not definitions(content, databases={1: 0})
    assert [event.database for event in ImportSource(stream=io.BytesIO(content), databases={0: 3})][-1] == 3


SCRIPTS = pytest.mark.parametrize(
    ("script", "expected"),
    [
        (f"{CREATE}; _{CREATE} y TAG; _FT._ALTERIFNX a SCHEMA ADD z TAG", {"a": "x z"}),
        (f"{CREATE}; FT._ALIASADDIFNX b a; FT._ALTERIFNX b SCHEMA ADD z TAG", {"a": "x z", "b": "x z"}),
        (f"{CREATE}; FT._ALIASADDIFNX b a; FT._ALIASDELIFX b", {"a": "x"}),
        (f"{CREATE}; FT._ALIASADDIFNX b a; FT._DROPINDEXIFX b _FORCEKEEPDOCS", {}),
        (f"{CREATE}; FT.CREATE c SCHEMA y TAG; FT._DROPIFX a KEEPDOCS; FT.ALIASADD a c", {"a": "y", "c": "y"}),
        (f"{CREATE}; FT.ALIASADD b a; {REFUSED}; FT.ALIASUPDATE b bad", {"a": "x"}),
        (
            "HSET k x 1; FT.CREATE a SKIPINITIALSCAN SCHEMA x TAG; FT.ALTER a SKIPINITIALSCAN SCHEMA ADD z TAG",
            {"a": "x z"},
        ),
        (f"{CREATE}; FLUSHDB; FT.CREATE c SCHEMA y TAG", {"c": "y"}),
    ],
)


def fields_by_name(node):
    found = {}
    for name in "abc":
        with suppress(CommandError):
            info = node("FT.INFO", name)
            found[name] = b" ".join(field[1] for field in info[info.index(b"attributes") + 1]).decode()
    return found


@SCRIPTS
def test_commands_in_a_file(script, expected):
    assert fields_by_name(Node().load(encode_commands(parse(script)), skip_unsupported=True)) == expected


@SCRIPTS
@pytest.mark.parametrize(("fate", "masters"), [("", 1), ("lost", 1), ("unanswered", 1), ("", 2)])
def test_commands_in_a_stream(script, expected, fate, masters):
    union, target = MirrorUnion([Mirror(None, 0) for _ in range(masters)]), Unreliable()
    Node(target.keyspace)("FT.CREATE", "a", "SCHEMA", "replaced", "TAG")
    for argv in parse(script):
        for mirror in reversed(union.mirrors):
            mirror.run(0, argv, 0, batch := MirrorBatch(0))
            union.reconcile(mirror, batch)
            target.fate = fate
            target.deliver(union, batch)
    assert fields_by_name(Node(target.keyspace)) == expected
