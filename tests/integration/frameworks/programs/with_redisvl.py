"""RedisVL: search indexes on hashes and JSON, hybrid queries, the semantic cache and the semantic router."""

import functools
import time
from zlib import crc32

from common import WITHIN_S, connect, serve
from redisvl.extensions.cache.llm import SemanticCache
from redisvl.extensions.router import Route, SemanticRouter
from redisvl.index import SearchIndex
from redisvl.query import (
    AggregateHybridQuery,
    CountQuery,
    FilterQuery,
    HybridQuery,
    TextQuery,
    VectorQuery,
    VectorRangeQuery,
)
from redisvl.query.filter import Num, Tag, Text
from redisvl.redis.utils import array_to_buffer
from redisvl.utils.vectorize import CustomVectorizer

db = connect()
BOOKS = [
    {"id": "dune", "genre": "sci-fi", "year": 1965, "blurb": "Spice and sand worms", "vector": [1.0, 0.0]},
    {"id": "emma", "genre": "romance", "year": 1815, "blurb": "A match in a village", "vector": [0.0, 1.0]},
    {"id": "ubik", "genre": "sci-fi", "year": 1969, "blurb": "Time and more time", "vector": [0.6, 0.8]},
    {"id": "odes", "year": 1819, "blurb": "Urns, autumn and time", "vector": [-1.0, 0.0]},
]


def embed(text):
    """Count hashed words, so that texts with the same words have the same embedding."""
    vector = [0.0] * 256
    for word in text.lower().split():
        for salt in range(4):
            vector[crc32(f"{word}{salt}{word[::-1]}".encode()) % 251] += 1
    return vector


@functools.cache
def cache(name):
    fields = [{"name": "user", "type": "tag"}]
    return SemanticCache(name, 0.01, vectorizer=CustomVectorizer(embed), filterable_fields=fields, redis_client=db)


def tour_index(name, storage):
    vector = {"dims": 2, "algorithm": "hnsw" if storage == "json" else "flat", "distance_metric": "cosine"}
    fields = [
        {"name": "genre", "type": "tag", "attrs": {"index_missing": True}},
        {"name": "year", "type": "numeric", "attrs": {"sortable": True}},
        {"name": "blurb", "type": "text"},
        {"name": "vector", "type": "vector", "attrs": vector},
    ]
    schema = {"index": {"name": name, "prefix": name, "storage_type": storage}, "fields": fields}
    index = SearchIndex.from_dict(schema, redis_client=db)
    index.create()
    packed = [book | {"vector": array_to_buffer(book["vector"], "float32")} for book in BOOKS]
    index.load(BOOKS if storage == "json" else packed, id_field="id")
    assert index.exists()
    assert int(index.info()["num_docs"]) == 4
    assert set(SearchIndex.from_existing(name, redis_client=db).schema.fields) == set(index.schema.fields)

    def found(query):
        return [row["id"].rpartition(":")[2] for row in index.query(query)]

    nearest = index.query(VectorQuery([1, 0], "vector", ["year"], num_results=2))
    assert [(row["year"], round(float(row["vector_distance"]), 3)) for row in nearest] == [("1965", 0), ("1969", 0.4)]
    assert found(VectorQuery([1, 0], "vector", filter_expression=Num("year") < 1900)) == ["emma", "odes"]
    assert found(VectorRangeQuery([0, 1], "vector", distance_threshold=0.5)) == ["emma", "ubik"]
    science = Tag("genre") == "sci-fi"
    assert found(VectorRangeQuery([0, 1], "vector", filter_expression=science, distance_threshold=0.5)) == ["ubik"]
    assert found(FilterQuery(science | (Num("year") == 1815), ["year"], sort_by="year")) == ["emma", "dune", "ubik"]
    assert found(FilterQuery((Text("blurb") % "tim*") & (Tag("genre") != "sci-fi"), ["year"])) == ["odes"]
    assert found(FilterQuery(Text("blurb") == "sand worms", ["year"])) == ["dune"]
    assert found(FilterQuery(Tag("genre").is_missing(), ["year"])) == ["odes"]
    assert found(TextQuery("time", "blurb", return_fields=["year"], stopwords=None)) == ["ubik", "odes"]
    assert index.query(CountQuery(science)) == 2
    assert [len(page) for page in index.paginate(FilterQuery(return_fields=["year"]), page_size=3)] == [3, 1]
    assert index.batch_query([CountQuery(science), CountQuery(Num("year") > 0)]) == [2, 4]
    assert found(TextQuery("worm", "blurb", return_fields=["year"], stopwords=None)) == ["dune"]

    # Ubik and Odes have the word, which RedisVL makes optional. Emma and Ubik are near.
    both = {"text": "time", "text_field_name": "blurb", "vector": [0, 1], "vector_field_name": "vector"}
    both |= {"return_fields": ["year"], "stopwords": None}

    def years(query):
        return [int(row["year"]) for row in index.query(query)]

    assert years(HybridQuery(**both, combination_method="RRF")) == [1969, 1815, 1819, 1965]
    assert years(HybridQuery(**both, combination_method="LINEAR", linear_alpha=0.01))[:2] == [1815, 1969]
    assert years(HybridQuery(**both, filter_expression=science)) == [1969, 1965]
    assert years(AggregateHybridQuery(**both, alpha=0.7))[0] == 1969
    assert years(AggregateHybridQuery(**both, alpha=1))[:2] == [1815, 1969]
    index.delete(drop=True)
    assert (index.exists(), db.keys(f"{name}:*")) == (False, [])


def tour_cache(answers):
    answers.store("capital of France", "Paris", metadata={"model": "atlas"}, filters={"user": "ada"})
    (hit,) = answers.check("of france CAPITAL")
    assert (hit["response"], hit["metadata"]) == ("Paris", {"model": "atlas"})
    assert not answers.check("height of Everest")
    assert answers.check("capital of France", filter_expression=Tag("user") == "ada")
    assert not answers.check("capital of France", filter_expression=Tag("user") == "grace")
    key = answers.store("weather today", "rain", ttl=600)
    assert answers.check("today weather")
    assert 0 < db.ttl(key) <= 600
    answers.expire(key, 1)
    deadline = time.monotonic() + WITHIN_S
    while answers.check("today weather"):
        assert time.monotonic() < deadline
        time.sleep(0.05)
    answers.clear()
    assert not answers.check("capital of France")
    answers.delete()


@functools.cache
def router(name):
    routes = [
        Route(name="weather", references=["will it rain", "how warm is it"], distance_threshold=0.5),
        Route(name="food", references=["what is for dinner", "is it tasty"], distance_threshold=0.5),
    ]
    return SemanticRouter(name, routes, CustomVectorizer(embed), redis_client=db)


def tour_router(routes):
    assert routes("will it rain today").name == "weather"
    assert routes("height of Everest").name is None
    assert [match.name for match in routes.route_many("is it warm", max_k=2)] == ["weather", "food"]
    routes.add_route_references("food", ["bake a cake"])
    assert routes("bake a lemon cake").name == "food"
    routes.remove_route("food")
    assert routes("bake a cake").name is None
    routes.delete()


def tour(number):
    tour_index(f"hashes{number}", "hash")
    tour_index(f"documents{number}", "json")
    tour_cache(cache(f"answers{number}"))
    tour_router(router(f"routes{number}"))


def put(number):
    assert router("topics")("what is for dinner").name == "food"
    cache("squares").store(f"square of {number}", str(number * number), filters={"user": f"u{number}"})


def get(number):
    hits = cache("squares").check(f"{number} SQUARE of", filter_expression=Tag("user") == f"u{number}")
    return hits[0]["response"] if hits else None


serve(put=put, get=get, tour=tour)
