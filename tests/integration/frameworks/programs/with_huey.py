"""huey: the producer, and the instance of its consumers."""

import operator

import common
from common import WITHIN_S, connect, serve
from huey import RedisHuey

client = connect()
huey = RedisHuey("test", connection_pool=client.connection_pool)
square = huey.task()(common.square)
add = huey.task()(operator.add)
results = {}


def put(number):
    results[number] = square(number)


def tour(number):
    assert add.schedule((number, 1), delay=0.2).get(blocking=True, timeout=WITHIN_S) == number + 1
    pipeline = huey.enqueue(add.s(number, 1).then(add, 2))
    assert pipeline.get(blocking=True, timeout=WITHIN_S) == [number + 1, number + 3]


if __name__ == "__main__":
    serve(put=put, get=lambda n: huey.result(results[n].id, preserve=True), tour=tour)
