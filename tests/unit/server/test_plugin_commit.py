"""The commit of a plugin call, which can come long after the call was admitted."""

from __future__ import annotations

import asyncio
import math
from unittest.mock import Mock

from raftkv.commands.registry import lookup
from raftkv.config import Settings
from raftkv.server.client_state import ResolvedCommand
from raftkv.server.connections.routing import Routing
from raftkv.server.plugins.call import Attempt, CallRequest
from raftkv.util.clock import SystemClock

SET = [b"SET", b"k", b"v"]


def test_a_call_that_began_before_client_pause_commits_after_it():
    node = Mock(settings=Settings(), clock=SystemClock(), shards=Mock(enabled=False))
    node.routing = Routing(node.settings, node.clock, Mock(), node.machine, str)
    client = Mock(db=0, proto=2, deselected=None)
    attempt = Attempt(node, client, CallRequest(b"plugin", b"function", [b"k"], [], read_only=False, session=None))
    attempt.invocation.writes.append(ResolvedCommand(lookup(SET), SET))

    async def proposals_after(*pause_ends):
        for until in pause_ends:
            node.routing.pause_clients(until, writes_only=True)
        await asyncio.sleep(0)
        return node.forwarder.submit.call_count

    async def run():
        committing = asyncio.create_task(attempt.commit(None))
        assert await proposals_after(math.inf) == 0
        assert await proposals_after(0, math.inf) == 0  # paused again before the call could go on
        assert await proposals_after(0) == 1
        committing.cancel()

    asyncio.run(run())
