"""BullMQ with its default prefix, which has no hash tag: the producer, or with the argument ``work`` a worker."""

import asyncio
import os
import sys
import traceback

from bullmq import FlowProducer, Queue, Worker
from common import HOST, PORT, WITHIN_S, serve, square

NAME = "squares"
OPTIONS = {"connection": {"host": HOST, "port": PORT, "socket_timeout": WITHIN_S}}
"""After its default of 5 s, redis-py 8 would send a script again that may have run."""


async def process(job, _token):
    if job.name == "square":
        return await asyncio.to_thread(square, job.data)
    if job.name == "sum":
        return sum((await job.getChildrenValues()).values())
    return job.data["dividend"] // job.data["divisor"]


def end(error, *_):
    """Exit, so that the test notices an error that BullMQ would only report."""
    traceback.print_exception(error)
    os._exit(1)


async def work():
    worker = Worker(NAME, process, OPTIONS | {"autorun": False})
    worker.on("error", end)
    await worker.run()


async def put(number):
    await queue.add("square", number, {"jobId": f"square-{number}"})


async def get(number):
    return (await queue.getJob(f"square-{number}")).returnvalue


async def finished(job):
    async with asyncio.timeout(WITHIN_S):
        while await queue.getJobState(job.id) not in {"completed", "failed"}:  # noqa: ASYNC110 -- polls the server
            await asyncio.sleep(0.1)
    return await queue.getJob(job.id)


async def tour(number):
    later = await queue.add("divide", {"dividend": 6 * number, "divisor": 2}, {"delay": 1000, "priority": 1})
    failing = await queue.add("divide", {"dividend": number, "divisor": 0}, {"attempts": 2})
    children = [{"name": "divide", "queueName": NAME, "data": {"dividend": 6, "divisor": each}} for each in (1, 2, 3)]
    flows = FlowProducer(OPTIONS["connection"])
    flow = await flows.add({"name": "sum", "queueName": NAME, "data": {}, "children": children})
    await flows.close()
    assert (await finished(later)).returnvalue == 3 * number
    assert (await finished(flow["job"])).returnvalue == 11
    failed = await finished(failing)
    assert (failed.attemptsMade, "by zero" in failed.failedReason) == (2, True)


if sys.argv[1:] == ["work"]:
    asyncio.run(work())
else:
    queue = Queue(NAME, OPTIONS)
    serve(put=put, get=get, tour=tour)
