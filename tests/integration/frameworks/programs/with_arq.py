"""arq: the producer, and the settings of its workers."""

import asyncio
from functools import cache

import common
from arq import create_pool
from arq.connections import RedisSettings
from arq.jobs import Job
from common import DOOR, HOST, MASTER, NODES, PORT, WITHIN_S, serve


async def square(_context, number):
    return await asyncio.to_thread(common.square, number)


class WorkerSettings:
    functions = (square,)
    max_jobs = 1
    poll_delay = 0.02
    job_timeout = 20  # a dead worker's job is released ten seconds after this
    redis_settings = (
        RedisSettings(NODES, sentinel=True, sentinel_master=MASTER) if DOOR == "sentinel" else RedisSettings(HOST, PORT)
    )


@cache
def pool():
    return asyncio.create_task(create_pool(WorkerSettings.redis_settings))


async def put(number):
    assert await (await pool()).enqueue_job("square", number, _job_id=f"square-{number}"), "enqueue_job returned None"


async def get(number):
    info = await Job(f"square-{number}", await pool()).result_info()
    return info and info.result


async def tour(number):
    queue = await pool()
    job = await queue.enqueue_job("square", -number, _defer_by=0.2)
    assert await queue.enqueue_job("square", -number, _job_id=job.job_id) is None
    assert await job.result(timeout=WITHIN_S) == number * number


if __name__ == "__main__":
    serve(put=put, get=get, tour=tour)
