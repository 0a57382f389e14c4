"""The monitoring endpoints: liveness, readiness and metrics. They expose no data and no secrets.

``/health`` is the liveness probe. It returns 200 while the process works, and 503 once its replica has halted.

``/ready`` is the readiness probe: the node is a voter, knows a leader and has caught up. The node's own indexes cannot
show that, because a follower that was disconnected does not know the latest commit index. Each probe therefore runs a
read barrier (ReadIndex, Raft thesis 6.4), which succeeds once the node has applied everything committed before the
request. A plain probe waits briefly; ``?sync`` retries until it succeeds or times out. The first probe also
waits for the cluster version to rise, so that a new cluster that is ready offers all its features.

``/ready/eventual`` is the readiness probe for clients of eventual databases, which need no leader.

The port opens before recovery starts. Until the node is up, ``/health`` reports "starting" and ``/ready`` returns 503
with the recovery progress. That includes log replay, which runs after the node has rejoined the cluster.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from aiohttp import web
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder

from raftkv import __version__
from raftkv.errors import BusyError, RaftKVError
from raftkv.health import why_not_serving
from raftkv.machine.batch import Group
from raftkv.replicator import Applied
from raftkv.server.client_state import PendingGroup
from raftkv.server.commands.alarms import alarm_texts
from raftkv.server.commands.own_health import own_problems
from raftkv.server.context import Node
from raftkv.server.monitoring.prometheus import make_registry
from raftkv.server.telemetry import Progress, internal_errors
from raftkv.server.writes import version_barrier
from raftkv.versions import V1

PROBE_WAIT_S: Final = 0.5
"""How long a plain ``/ready`` waits for its read barrier: a few heartbeats."""
SYNC_RETRY_S: Final = 0.05
"""The delay before ``/ready?sync`` retries a failed barrier, for example while there is no leader."""
SYNC_TIMEOUT_MS_MAX: Final = 60_000
BARRIERS_MAX: Final = 64
"""The maximum number of outstanding probe barriers. Further probes get 503 immediately."""
REQUEST_BYTES_MAX: Final = 64 * 1024
HANDLER_TIMEOUT_S: Final = SYNC_TIMEOUT_MS_MAX / 1000 + 10

ENDPOINTS: Final = {
    "/health": "200 while the process works, 503 with the reason when its replica halted",
    "/ready": "200 when this node is a voter, knows a leader and has caught up; ?sync&timeout_ms=N waits for it; "
    "shows the progress during recovery",
    "/ready/eventual": "200 when this node accepts reads and writes in eventual databases, with or without a leader",
    "/metrics": "Prometheus text format (docs/reference/metrics.md)",
}

_NODE: Final[web.AppKey[Node]] = web.AppKey("node")
_REGISTRY: Final = web.AppKey("registry", CollectorRegistry)
_BARRIERS: Final[web.AppKey[_Barriers]] = web.AppKey("barriers")
_Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _Barriers:
    """Runs read barriers (ReadIndex) for HTTP readiness probes, with at most BARRIERS_MAX outstanding."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._outstanding = 0
        self._wanted_version = node.settings.max_cluster_version
        """Lowered after the first success, so that probes do not keep writing while an old member holds the version back."""

    async def run(self) -> RaftKVError | None:
        """Run a read barrier (ReadIndex) and return its error, or None on success.

        If the caller is cancelled, the barrier still counts towards BARRIERS_MAX until it completes.
        """
        if self._outstanding >= BARRIERS_MAX:
            return BusyError(f"{BARRIERS_MAX} probes are already waiting; try again")
        answer: asyncio.Future[RaftKVError | None] = asyncio.get_running_loop().create_future()
        self._outstanding += 1

        def done(_now_ms: int, error: RaftKVError | None) -> None:
            self._outstanding -= 1
            if error is None:
                self._wanted_version = V1
            if not answer.done():
                answer.set_result(error)

        node = self._node
        version_barrier(node.machine, self._wanted_version, node.replicator.read_barrier, self._submit, done)
        return await answer

    def _submit(self, group: Group, done: Applied) -> None:
        self._node.forwarder.submit(PendingGroup(group, [], 2, done))


def make_app(node: Node) -> web.Application:
    """Create the monitoring application for a running node. Tests can mount it in a test client."""
    app = web.Application(middlewares=[_error_middleware], client_max_size=REQUEST_BYTES_MAX)
    app[_NODE] = node
    app[_REGISTRY] = make_registry(node)
    app[_BARRIERS] = _Barriers(node)
    app.router.add_get("/", _index)
    app.router.add_get("/health", _health)
    app.router.add_get("/ready", _ready)
    app.router.add_get("/ready/eventual", _ready_eventual)
    app.router.add_get("/metrics", _metrics)
    return app


def make_starting_app(node_id: str, progress: Progress) -> web.Application:
    """Create the application that serves probes while the node is still recovering."""
    own = {"node": node_id, "version": __version__}

    async def health(_request: web.Request) -> web.StreamResponse:
        return _json({"status": "starting", **own, "uptime_s": round(progress.age_s, 3)})

    async def ready(_request: web.Request) -> web.StreamResponse:
        recovery = progress.status()
        return _json(
            {"status": "not ready", **own, "reason": f"recovering: {recovery}", "recovery": recovery.as_dict()}, 503
        )

    async def metrics(_request: web.Request) -> web.StreamResponse:
        return _json({"error": "the node is recovering; /ready shows the progress"}, 503)

    app = web.Application(middlewares=[_error_middleware], client_max_size=REQUEST_BYTES_MAX)
    for path, handler in {"/health": health, "/ready": ready, "/ready/eventual": ready, "/metrics": metrics}.items():
        app.router.add_get(path, handler)
    return app


def _json(body: dict[str, Any], status: int = 200) -> web.Response:
    return web.json_response(body, status=status, headers={"Cache-Control": "no-store"})


@web.middleware
async def _error_middleware(request: web.Request, handler: _Handler) -> web.StreamResponse:
    """Enforce a timeout on every handler, and turn errors into JSON responses that leak no internals."""
    try:
        async with asyncio.timeout(HANDLER_TIMEOUT_S):
            response = await handler(request)
    except web.HTTPException as error:
        response = _json({"error": error.reason, "endpoints": list(ENDPOINTS)}, error.status)
        if "Allow" in error.headers:
            response.headers["Allow"] = error.headers["Allow"]
    except TimeoutError:
        response = _json({"error": f"no answer within {HANDLER_TIMEOUT_S:g} s"}, 503)
    except Exception as error:  # noqa: BLE001 -- fails only this request
        internal_errors.report("http", error, path=request.path)
        response = _json({"error": "internal error; the log has the details"}, 500)
    response.headers["Server"] = "raftkv"
    return response


async def _index(request: web.Request) -> web.StreamResponse:
    node = request.app[_NODE]
    return _json({"name": "raftkv", "version": __version__, "node": node.settings.node_id, "endpoints": ENDPOINTS})


async def _health(request: web.Request) -> web.StreamResponse:
    node = request.app[_NODE]
    status = node.replicator.status()
    body: dict[str, Any] = {"status": "halted" if status.halted else "ok", "node": status.node_id}
    if status.halted:
        body["reason"] = status.halted
    body |= _findings(node)
    body |= {"role": status.role, "version": __version__, "uptime_s": round(node.clock.monotonic() - node.started, 3)}
    return _json(body, 503 if status.halted else 200)


def _findings(node: Node) -> dict[str, Any]:
    """Return the active alarms and the kinds of this node's problems, as extra fields for a probe's response.

    Most do not change the HTTP status: reads still work, and all members would fail their probes at once.
    """
    found = {"alarms": alarm_texts(node), "problems": [problem.kind for problem in own_problems(node)]}
    return {name: items for name, items in found.items() if items}


async def _ready(request: web.Request) -> web.StreamResponse:
    node = request.app[_NODE]
    sync = "sync" in request.query
    wait_s = _sync_timeout_s(request) if sync else PROBE_WAIT_S
    reason = await _why_not_ready(node, request.app[_BARRIERS], wait_s, sync=sync)
    status = node.replicator.status()
    body: dict[str, Any] = {"status": "not ready" if reason else "ready", "node": status.node_id}
    if reason:
        body["reason"] = reason
    if reason and not node.recovery.finished:
        body["recovery"] = node.recovery.status().as_dict()
    body |= _findings(node)
    body |= {
        "role": status.role,
        "voter": status.voter,
        "leader": status.leader_id,
        "term": status.term,
        "commit_index": status.commit_index,
        "applied_index": status.applied_index,
        "cluster_version": node.machine.cluster_version,
    }
    return _json(body, 503 if reason else 200)


async def _ready_eventual(request: web.Request) -> web.StreamResponse:
    node = request.app[_NODE]
    reason = (
        "no database is eventual" if node.eventual is None else node.eventual.why_not_ready() or node.access.lacks_users
    )
    body: dict[str, Any] = {"status": "not ready" if reason else "ready", "node": node.settings.node_id}
    return _json(body | ({"reason": reason} if reason else {}) | _findings(node), 503 if reason else 200)


def _sync_timeout_s(request: web.Request) -> float:
    text = request.query.get("timeout_ms")
    if text is None:
        return min(request.app[_NODE].settings.request_timeout_ms, SYNC_TIMEOUT_MS_MAX) / 1000
    if not (text.isascii() and text.isdigit() and len(text) <= 5 and 1 <= int(text) <= SYNC_TIMEOUT_MS_MAX):
        raise web.HTTPBadRequest(reason=f"timeout_ms must be an integer from 1 to {SYNC_TIMEOUT_MS_MAX}")
    return int(text) / 1000


async def _why_not_ready(node: Node, barriers: _Barriers, wait_s: float, *, sync: bool) -> str:
    """Return why the node is not ready, or "" if it is. With ``sync``, retry failures for up to ``wait_s``."""
    reason = ""
    try:
        async with asyncio.timeout(wait_s):
            while True:
                reason = await _probe(node, barriers)
                halted = node.replicator.status().halted
                if halted or not reason or not sync:
                    return halted or reason
                await asyncio.sleep(SYNC_RETRY_S)
    except TimeoutError:
        last = reason or "this node is catching up, or the leader has lost its majority"
        return f"{last} (waited {wait_s:g} s)"


async def _probe(node: Node, barriers: _Barriers) -> str:
    status = node.replicator.status()
    if reason := why_not_serving(own_problems(node)):
        return reason
    if not status.leader_id:
        return status.incarnation_conflict or status.bootstrapping or status.election_waiting or "no leader is known"
    if not status.voter:
        return "this node is a learner: it is not ready for clients until it has caught up and been promoted"
    error = await barriers.run()
    return "" if error is None else error.message


async def _metrics(request: web.Request) -> web.StreamResponse:
    encode, content_type = choose_encoder(request.headers.get("Accept", ""))
    body = encode(request.app[_REGISTRY])
    return web.Response(body=body, headers={"Content-Type": content_type, "Cache-Control": "no-store"})
