"""The client's ``ft()`` methods, and the permissions that a search needs."""

from __future__ import annotations

import json

import pytest
import redis
from redis.commands.search import reducers
from redis.commands.search.aggregation import AggregateRequest
from redis.commands.search.field import NumericField
from redis.commands.search.index_definition import IndexDefinition
from redis.commands.search.query import Query

from raftkv.client import RaftKV
from raftkv.client.commands.search import Rows


def test_an_index_from_creation_to_removal(shared_cluster):
    with RaftKV(shared_cluster.addresses, decode_responses=True) as db:
        shops = db.ft("shops")
        position = ["$.at", "AS", "at", "VECTOR", "FLAT", 6, "TYPE", "FLOAT32", "DIM", 2, "DISTANCE_METRIC", "L2"]
        assert shops.create_index(["$.name AS name TEXT", position], prefix=["shop:"], on="JSON")
        for at, name in enumerate(["old mill", "new mill", "vine"]):
            db.set_json(f"shop:{at}", {"name": name, "at": [at, 0]})
        assert ("shops" in db.ft_list(), shops.info()["num_docs"]) == (True, 3)
        result = shops.search("mill=>[KNN 1 @at $here AS far]", {"here": [3, 0]}, with_scores=True)
        (shop,) = result.docs
        assert (result.total, shop.id, shop.far, json.loads(shop["json"])["name"]) == (1, "shop:1", "4", "new mill")
        assert shop.score > 0
        page = shops.search("*", sort_by="name", desc=True, offset=1, num=1, return_fields=["name"])
        assert (page.total, page.docs[0].fields) == (3, {"name": "old mill"})
        _, inside = db.pipeline(transaction=True).delete("shop:0").ft("shops").search("mill").execute()
        assert inside.total == 1
        assert shops.dropindex(delete_documents=True)
        assert not db.exists("shop:1")


def test_redis_py_objects_are_accepted_and_key_patterns_apply(shared_cluster):
    with RaftKV(shared_cluster.addresses) as db:
        db.ft("ages").create_index([NumericField("age")], definition=IndexDefinition(prefix=["age:"]))
        db.hset("age:ada", mapping={"age": 36})
        assert [doc.age for doc in db.ft("ages").search(Query("@age>30")).docs] == [b"36"]
        db.execute_command("ACL", "SETUSER", "searcher", "reset", "on", ">secret", "+@all", "~other:*")
        with redis.Redis(port=shared_cluster.ports[0], username="searcher", password="secret") as restricted:
            with pytest.raises(redis.exceptions.NoPermissionError):
                restricted.ft("ages").search("*")
            db.execute_command("ACL", "SETUSER", "searcher", "%R~*")
            assert restricted.ft("ages").search("*").total == 1
            with pytest.raises(redis.exceptions.NoPermissionError):
                restricted.ft("ages").dropindex(delete_documents=True)
            with pytest.raises(redis.exceptions.ResponseError):
                restricted.eval("return redis.call('FT.DROPINDEX', 'ages', '', 'dd')", 0)
            assert db.exists("age:ada")
            restricted.ft("own").create_index([NumericField("age")])
            restricted.ft("own").dropindex()
        db.execute_command("ACL", "DELUSER", "searcher")
        db.ft("ages").dropindex(delete_documents=True)


def test_aggregations_aliases_and_hybrid_search(shared_cluster):
    with RaftKV(shared_cluster.addresses, decode_responses=True) as db:
        films = db.ft("films")
        films.create_index(
            ["$.plot AS plot TEXT", "$.genre AS genre TAG"], prefix=["film:"], on="JSON", language="english"
        )
        for at, (plot, genre) in enumerate([("sharks", "horror"), ("a ghost ship", "horror"), ("ships", "comedy")]):
            db.set_json(f"film:{at}", {"plot": plot, "genre": genre, "mood": [at]})
        assert films.alter_schema_add(["$.mood AS mood VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2"])
        assert (films.aliasadd("movies"), films.aliasupdate("movies")) == (True, True)
        assert db.ft("movies").tagvals("genre") == {"horror", "comedy"}
        assert films.synupdate("vessels", False, "ship", "boat")
        assert films.syndump() == {"boat": ["vessels"], "ship": ["vessels"]}
        assert "+ship" in films.explain("ships")

        steps = ["GROUPBY 1 @genre REDUCE COUNT 0 AS films", ["APPLY", "@films * 10", "AS", "score"], "SORTBY 1 @genre"]
        comedy, horror = (
            {"genre": "comedy", "films": "1", "score": "10"},
            {"genre": "horror", "films": "2", "score": "20"},
        )
        assert films.aggregate("*", steps=steps).rows == [comedy, horror]
        first = films.aggregate("*", steps=steps, count=1)
        assert (first.rows, films.read_cursor(first.cursor, 5)) == ([comedy], Rows([horror], 0))
        assert films.delete_cursor(films.aggregate("*", steps=steps, count=1).cursor)
        request = AggregateRequest("$word").group_by("@genre", reducers.count().alias("films")).sort_by("@genre")
        assert [row["films"] for row in films.aggregate(request, {"word": "ghost"}).rows] == ["1"]

        best = films.hybrid_search("$word", "mood", [2], {"word": "ship"}, steps=["KNN 2 K 1", "LIMIT 0 2"]).rows
        assert [row["__key"] for row in best] == ["film:2", "film:1"]
        assert (films.aliasdel("movies"), films.dropindex(delete_documents=True)) == (True, True)
