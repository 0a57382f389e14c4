"""walrus: indexed models, and its containers built on scripts, bitmaps and streams."""

import walrus
from common import connect, serve

db = connect(walrus.Database)


class Square(walrus.Model):
    __database__ = db
    number = walrus.IntegerField(primary_key=True)
    value = walrus.IntegerField(index=True)


class Note(walrus.Model):
    __database__ = db
    rank = walrus.IntegerField(index=True)
    text = walrus.TextField(fts=True)


def tour(number):
    notes = [Note.create(rank=rank, text=text) for rank, text in enumerate(["red apple", "green apple", "red wine"])]
    assert [item.rank for item in Note.query(Note.rank >= 1, order_by=Note.rank.desc())] == [2, 1]
    assert [item.rank for item in Note.query(Note.text.search("red AND apple"))] == [0]
    for note in notes:
        note.delete()
    array = db.Array(f"array:{number}")
    array.extend(["a", "b", "c"])
    assert (array.pop(), list(array)) == (b"c", [b"a", b"b"])
    with db.lock("lock"):
        assert not db.lock("lock").acquire(block=False)
    limit = db.rate_limit(f"limit:{number}", limit=2, per=600)
    assert [limit.limit("ada") for _ in range(3)] == [False, False, True]
    completion = db.autocomplete(f"completion:{number}")
    completion.store("replicated log")
    assert list(completion.search("repl")) == ["replicated log"]
    bloom = db.bloom_filter(f"bloom:{number}")
    bloom.add("ada")
    assert ("ada" in bloom, "grace" in bloom) == (True, False)
    entry = db.Stream(f"stream{number}").add({"field": "value"})
    group = db.consumer_group("group", [f"stream{number}"])
    group.create()
    stream = getattr(group, f"stream{number}")
    assert stream.read(block=1000) == [(entry, {b"field": b"value"})]
    assert stream.ack(entry) == 1
    assert not stream.read(block=50)


serve(put=lambda n: Square.create(number=n, value=n * n), get=lambda n: Square.load(n).value, tour=tour)
