"""The load generator of the application workloads."""

from __future__ import annotations

import asyncio

import hiredis
import pytest

from benchmarks.traffic import WORKLOADS, connected


def run_once(port, workload):
    async def load():
        async with connected(workload, [port], 1) as (client,):
            await client()

    asyncio.run(load())


def test_every_workload_runs_and_an_error_within_a_transaction_is_noticed(make_sharded):
    port = make_sharded(1)[0].ports[0]
    for workload in WORKLOADS.values():
        run_once(port, workload)
    with pytest.raises(hiredis.ReplyError, match="WRONGTYPE"):
        run_once(port, lambda _: [[("MULTI",), ("GET", "queues"), ("PING",), ("EXEC",)]])
