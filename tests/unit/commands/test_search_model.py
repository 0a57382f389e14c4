"""Compares FT.SEARCH with a brute-force model, while documents are written, deleted and expire."""

from __future__ import annotations

import json
import struct
from random import Random

import pytest

from raftkv.versions import LATEST, V9
from tests.unit.commands.json_nodes import Node, to_argv
from tests.unit.commands.test_search_pipeline import across
from tests.unit.work_budgets import metered

WORDS = ["ant", "ants", "anthem", "bee", "beet", "cat", "cats", "scat"]
TAGS = ["xx", "xx y", "xxy", "a-b", "z"]
VECTOR = "VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2"
ORIGIN = struct.pack("<2f", 0, 0)
SHARDS = 3
SCORERS = ["BM25STD", "BM25STD.NORM", "BM25STD.TANH", "BM25", "TFIDF", "TFIDF.DOCNORM", "DISMAX"]


def random_document(rng):
    document = {
        "text": " ".join(rng.choices(WORDS, k=rng.randint(1, 4))),
        "tags": rng.sample(TAGS, rng.randint(1, 2)),
        "n": rng.randint(-5, 5),
        "v": [rng.randint(-3, 3), rng.randint(-3, 3)],
    }
    return {name: value for name, value in document.items() if rng.random() < 0.85} | {"other": 1}


def distance(document):
    return document["v"][0] ** 2 + document["v"][1] ** 2


def words_of(document):
    return document.get("text", "").split()


def gaps(document, one, other):
    """Return the distances from each occurrence of one word to each of another."""
    words = [*enumerate(words_of(document))]
    return [end - start for start, first in words if first == one for end, second in words if second == other]


def random_leaf(rng, *, is_legacy):
    """Return a query, and a function that tests a document for it."""
    (word, other), tag = rng.sample(WORDS, 2), rng.choice(TAGS[:-1])
    low, high = rng.randint(-6, 3), rng.randint(-3, 6)
    escaped = tag.replace(" ", "\\ ").replace("-", "\\-")

    def terms_of(document):
        """A stem is also a term."""
        return words_of(document) + [item.rstrip("s") for item in words_of(document) if not is_legacy]

    forms = {word} if is_legacy else {word.rstrip("s"), word.rstrip("s") + "s"}
    pair = f'("{word}" "{other}")'  # it stands in a union, or the next clause would share its attributes, as in Redis
    return rng.choice(
        [
            (word.upper(), lambda d: not forms.isdisjoint(words_of(d))),
            (f'"{word}"', lambda d: word in words_of(d)),
            ("w'?e*t'", lambda d: "beet" in words_of(d)),
            ("%beat%", lambda d: "beet" in words_of(d)),
            (f"({pair}=>{{$slop: 1}} | none)", lambda d: any(abs(gap) <= 2 for gap in gaps(d, word, other))),
            (f"({pair}=>{{$inorder: true}} | none)", lambda d: any(gap > 0 for gap in gaps(d, word, other))),
            (f"@text:{word}*", lambda d: f" {word}" in " " + d.get("text", "")),
            (f"*{word}", lambda d: any(item.endswith(word) for item in terms_of(d))),
            (f'"{word} {other}"', lambda d: f" {word} {other} " in f" {d.get('text', '')} "),
            (f"@tags:{{{escaped} | z}}", lambda d: bool({tag, "z"} & set(d.get("tags", ())))),
            (f"@tags:{{{escaped}*}}", lambda d: any(item.startswith(tag) for item in d.get("tags", ()))),
            (f"@n:[{low} ({high}]", lambda d: "n" in d and low <= d["n"] < high),
            (f"@n>{low}", lambda d: "n" in d and d["n"] > low),
            ("ismissing(@n)", lambda d: "n" not in d),
            (f"@v:[VECTOR_RANGE {high + 3} $v]", lambda d: "v" in d and distance(d) <= high + 3),
            ("*", lambda _: True),
        ]
    )


def random_query(rng, depth, *, is_legacy=False):
    if not depth or rng.random() < 0.2:
        return random_leaf(rng, is_legacy=is_legacy)
    (one, f), (two, g), (three, h) = (random_query(rng, depth - 1, is_legacy=is_legacy) for _ in range(3))
    return rng.choice(
        [
            (f"({one} {two})", lambda d: f(d) and g(d)),
            (f"({one} | {two})", lambda d: f(d) or g(d)),
            (f"({one} {two} | {three})", lambda d: (f(d) and g(d)) or h(d)),
            (f"((-{one}) {two})", lambda d: not f(d) and g(d)),
            (f"({one} ~{two})", f),
            (f"(-({one}))", lambda d: not f(d)),
        ]
    )


class World:
    """The model, a node with all documents, and nodes with a share of them each."""

    def __init__(self, on_json, version):
        self.on_json, self.is_legacy, self.documents = on_json, version == V9, {}
        self.node, self.shards = Node(), [Node() for _ in range(SHARDS)]
        kinds = {"text": "TEXT", "tags": "TAG", "n": "NUMERIC INDEXMISSING", "v": VECTOR}
        paths = {name: f"$.{name}{'[*]' * (name == 'tags')} AS {name}" if on_json else name for name in kinds}
        schema = " ".join(f"{paths[name]} {kind}" for name, kind in kinds.items())
        for node in (self.node, *self.shards):
            assert node.apply(f"FT.CREATE idx ON {'JSON' if on_json else 'HASH'} SCHEMA {schema}", version=version) == [
                "OK"
            ]

    def change(self, rng):
        number = rng.randrange(40)
        key, action = b"k%d" % number, rng.random()
        if action < 0.1:
            commands = [("DEL", key)]
            self.documents.pop(key, None)
        elif action < 0.2:
            commands = [("PEXPIRE", key, 1)]  # due at the next entry
            self.documents.pop(key, None)
        elif action < 0.35 and not self.on_json:
            name = rng.choice(["text", "tags", "n", "v"])
            commands = [("HPEXPIRE", key, 1, "FIELDS", 1, name)]
            self.documents.get(key, {}).pop(name, None)
        else:
            document = self.documents[key] = random_document(rng)
            commands = [("DEL", key), self._write(key, document)]
        for node in (self.node, self.shards[number % SHARDS]):
            assert not any(isinstance(reply, Exception) for reply in node.apply(*commands))

    def _write(self, key, document):
        if self.on_json:
            return "JSON.SET", key, "$", json.dumps(document)
        forms = {"tags": ",".join, "v": lambda vector: struct.pack("<2f", *vector)}
        return "HSET", key, *[word for name, value in document.items() for word in (name, forms.get(name, str)(value))]

    def check(self, rng):
        query, test = random_query(rng, rng.randint(0, 3), is_legacy=self.is_legacy)
        documents = self.documents
        keys = sorted(key for key, document in documents.items() if test(document))
        if rng.random() < 0.3:
            k = rng.randint(0, 8)
            query = f"({query})=>[KNN {k} @v $v]"
            keys = sorted(
                sorted((key for key in keys if "v" in documents[key]), key=lambda key: distance(documents[key]))[:k]
            )
        name, descending = rng.choice(["n", "text"]), rng.random() < 0.5
        having = [key for key in keys if name in documents[key]]
        keys = sorted(having, key=lambda key: documents[key][name], reverse=descending) + [
            key for key in keys if key not in having
        ]
        offset, count = rng.choice([0, 0, 3]), rng.choice([0, 4, 50])
        expected = [len(keys), *keys[offset : offset + count]]
        options = f"NOCONTENT SORTBY {name} {'DESC' if descending else 'ASC'} LIMIT {offset} {count} DIALECT 2"
        argv = to_argv(["FT.SEARCH", "idx", query, "PARAMS", 2, "v", ORIGIN, *options.split()])
        # This read's clock is ahead of the log, so it meets keys and fields that have expired but are not yet removed.
        machine = self.node.machine
        assert machine.read(0, [argv], machine.index + 1, rng)[0].resp2 == expected, argv
        assert self.node(*argv).resp2 == expected, argv
        assert across(self.shards, argv).resp2 == expected, argv


def scored(node, query, scorer, count):
    """Return the reply to a query, and its steps."""
    with metered() as budgets:
        options = f"NOCONTENT WITHSCORES SCORER {scorer} LIMIT 0 {count} DIALECT 2".split()
        reply = node("FT.SEARCH", "idx", query, "PARAMS", 2, "v", ORIGIN, *options)
    return reply.resp2, sum(budget.spent for budget in budgets)


@pytest.mark.extended
@pytest.mark.parametrize(("on_json", "version"), [(False, LATEST), (True, LATEST), (False, V9)])
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
def test_search_agrees_with_the_model(seed, on_json, version):
    rng, world = Random(seed), World(on_json, version)
    for _ in range(100):
        world.change(rng)
        world.change(rng)
        world.check(rng)
    # A restart numbers the documents anew, and has no obsolete postings.
    world.node("DBSIZE")
    restarted = world.node.restarted()
    restarted("FT.SEARCH idx *")
    for scorer in SCORERS * 3:
        query, _ = random_query(rng, 2)
        reply, steps = scored(world.node, query, scorer, 50)
        assert scored(restarted, query, scorer, 50) == (reply, steps), (query, scorer)
        hits = [*zip(reply[1::2], reply[2::2], strict=True)]
        assert hits == sorted(hits, key=lambda hit: (-hit[1], hit[0]))
        assert scored(restarted, query, scorer, 3)[0] == reply[:7]
