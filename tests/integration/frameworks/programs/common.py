"""Code shared by the Python programs. ../driving.py describes their protocol."""

import asyncio
import inspect
import os
import sys
import time
import traceback
from pathlib import Path

import redis

HOST = "127.0.0.1"
DOOR = os.environ["DOOR"]
NODES = [(HOST, int(port)) for port in os.environ["PORTS"].split(",")]
PORT = NODES[0][1]
MASTER = "raftkv"
WITHIN_S = 100
"""A timeout longer than the one-minute lock that a dead RQ scheduler leaves behind."""


def connect(kind=redis.Redis, **options):
    """Return a redis-py client with the library's defaults."""
    if DOOR == "sentinel":
        return redis.Sentinel(NODES).master_for(MASTER, redis_class=kind, **options)
    if DOOR == "cluster":
        return redis.RedisCluster(startup_nodes=[redis.cluster.ClusterNode(*node) for node in NODES], **options)
    return kind(host=HOST, port=PORT, **options)


def square(number):
    """The job that every queue runs. It records its progress in files, and blocks while the file ``hold`` exists."""
    Path(f"begun.{number}").touch()
    while Path("hold").exists():
        time.sleep(0.02)
    Path(f"done.{number}").touch()
    return number * number


def serve(**verbs):
    with asyncio.Runner() as runner:
        for line in sys.stdin:
            verb, number = line.split()
            try:
                value = verbs[verb](int(number))
                if inspect.iscoroutine(value):
                    value = runner.run(value)
                answer = int(value or 0) if verb == "get" else "ok"
            except Exception as error:  # noqa: BLE001 -- reported to the test
                traceback.print_exc()
                answer = f"error {type(error).__name__}: {error}".splitlines()[0]
            print(answer, flush=True)
