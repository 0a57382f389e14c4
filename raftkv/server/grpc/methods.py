"""The methods of the service. Each gets a connection that has logged in, and raises only ProblemError."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from dataclasses import dataclass
from typing import Any, Final, TypeVar, cast

from google.protobuf.message import Message

from raftkv.commands.registry import Argv
from raftkv.grpc import kv_pb2
from raftkv.protocol.decoder import ResponseError
from raftkv.server import http_api
from raftkv.server.grpc import replies
from raftkv.server.http_api import LocalConnection, Plan, ProblemError, QueryParams, ReadParams

T = TypeVar("T")

ARGUMENTS_MAX: Final = 100_000
"""For all commands of a request. An argument can take two bytes, so the size limit alone would admit millions."""
_CONDITIONS: Final[dict[int, Argv]] = {
    kv_pb2.SetRequest.ALWAYS: [],
    kv_pb2.SetRequest.IF_ABSENT: [b"NX"],
    kv_pb2.SetRequest.IF_PRESENT: [b"XX"],
}


async def _get(connection: LocalConnection, request: kv_pb2.GetRequest) -> kv_pb2.GetResponse:
    plan = Plan([[b"GET", request.key]], lambda value: kv_pb2.GetResponse(value=value))
    return await _read(connection, plan, request)


async def _set(connection: LocalConnection, request: kv_pb2.SetRequest) -> kv_pb2.SetResponse:
    if request.condition not in _CONDITIONS:
        raise ProblemError("INVALID", f"condition is {request.condition}, which this node does not know")
    expiry = [b"PX", b"%d" % request.ttl_ms] if request.ttl_ms else []
    command = [b"SET", request.key, request.value, *expiry, *_CONDITIONS[request.condition]]
    return await _write(connection, Plan([command], lambda ok: kv_pb2.SetResponse(stored=ok is not None)), request)


async def _delete(connection: LocalConnection, request: kv_pb2.DeleteRequest) -> kv_pb2.DeleteResponse:
    _check_count("keys", len(request.keys), http_api.BATCH_MAX)
    plan = Plan([[b"DEL", *request.keys]], lambda count: kv_pb2.DeleteResponse(deleted=count))
    return await _write(connection, plan, request)


async def _execute(connection: LocalConnection, request: kv_pb2.ExecuteRequest) -> kv_pb2.ExecuteResponse:
    _check_count("commands", len(request.commands), http_api.COMMANDS_MAX)
    for command in request.commands:
        _check_count("args", len(command.args), http_api.BATCH_MAX)
    _check_count("args in all commands", sum(len(command.args) for command in request.commands), ARGUMENTS_MAX)
    commands = [list(command.args) for command in request.commands]
    atomic = request.atomic or bool(request.idempotency_key)
    writes = http_api.check_batch(commands, atomic=atomic, protocol="gRPC") or bool(request.idempotency_key)
    if writes and request.consistency:
        raise ProblemError("INVALID", "consistency is only for read-only commands without an idempotency key")

    def respond(values: list[Any]) -> kv_pb2.ExecuteResponse:
        response = kv_pb2.ExecuteResponse()
        try:
            for argv, value in zip(commands, values, strict=True):
                replies.fill(response.replies.add(), value, argv=argv)
        except replies.TooDeepError:
            raise http_api.too_large(f"a reply has more than {replies.DEPTH_MAX} levels", writes=writes) from None
        return response

    await connection.execute([b"HELLO", b"3"])
    connection.timeout_s = http_api.BATCH_TIMEOUT_S
    plan = Plan(commands, respond, batch="transaction" if atomic else "pipeline")
    return await (_write if writes else _read)(connection, plan, request)


async def _watch(
    connection: LocalConnection, request: kv_pb2.WatchRequest
) -> AsyncGenerator[kv_pb2.WatchResponse, None]:
    """Changes that the client has yet to take stay in ``connection``, where the node's limit for watchers applies."""
    _check_count("keys and prefixes", len(request.keys) + len(request.prefixes), http_api.BATCH_MAX)
    has_position = request.HasField("after_position")
    if has_position and request.HasField("after_index"):
        raise ProblemError("INVALID", "after_position replaces after_index; set only one of them")
    if connection.node.shards.enabled and not has_position:
        raise _needs_position()

    def response_at(position: int | bytes) -> kv_pb2.WatchResponse:
        if isinstance(position, int):
            return kv_pb2.WatchResponse(index=position, position=str(position) if has_position else "")
        if not has_position:  # the cluster has become sharded
            raise _needs_position()
        return kv_pb2.WatchResponse(position=position.decode())

    await connection.execute([b"HELLO", b"3"])
    if request.database not in {"", "0"}:
        await connection.select(request.database)
    if connection.client.eventual:
        raise http_api.not_eventual("Watch")
    command = [b"RAFT.WATCH", *_tagged(b"KEY", request.keys), *_tagged(b"PREFIX", request.prefixes)]
    if request.HasField("after_index"):
        command += [b"FROM", b"%d" % (request.after_index + 1)]
    elif request.after_position:
        command += [b"AFTER", request.after_position.encode()]
    yield response_at(await connection.execute(command))
    while True:
        kind, position, content = await connection.next_push()
        if kind == b"unwatched":
            raise http_api.to_problem(ResponseError(content.decode(errors="replace")))
        response = response_at(position)
        for key, cause, type_name, value, expires_ms in content:
            response.changes.add(key=key, cause=cause, type=type_name, value=value, expires_ms=expires_ms)
        yield response


def _needs_position() -> ProblemError:
    remedy = "set after_position, to the empty string or to the last index, and resume with the responses' position"
    return ProblemError("CONFLICT", f"an index belongs to one log, and this cluster has one for each shard; {remedy}")


async def _read(connection: LocalConnection, plan: Plan[T], request: Any) -> T:
    given = {"db": request.database or "0", "consistency": request.consistency or None}
    try:
        params = http_api.convert_parameters(given, ReadParams)
    except ProblemError:
        allowed = "linearizable, local, bounded-MILLISECONDS and at-least-TOKEN"
        raise ProblemError("INVALID", f"consistency is {request.consistency!r}; allowed: {allowed}") from None
    return await _run(connection, plan, params, None)


async def _write(connection: LocalConnection, plan: Plan[T], request: Any) -> T:
    name = http_api.check_idempotency_key(request.idempotency_key or None, "idempotency_key")
    return await _run(connection, plan, QueryParams(request.database or "0"), name)


async def _run(connection: LocalConnection, plan: Plan[T], params: QueryParams, name: bytes | None) -> T:
    headers: dict[str, str] = {}
    response = await http_api.run(connection, plan, params, name, headers)
    response.token = headers.get(http_api.INDEX, "")
    if http_api.REPLAYED in headers:
        response.replayed = True
    return cast("T", response)


def _check_count(field: str, count: int, limit: int) -> None:
    if not 1 <= count <= limit:
        raise ProblemError("INVALID", f"there are {count} {field}; allowed: 1 to {limit}")


def _tagged(tag: bytes, names: Iterable[bytes]) -> Argv:
    return [word for name in names for word in (tag, name)]


@dataclass(frozen=True, slots=True)
class Method:
    """A method of the service."""

    name: str
    request_type: type[Message]
    function: Callable[[LocalConnection, Any], Awaitable[Message] | AsyncGenerator[Message, None]]
    may_write: bool
    is_lasting: bool = False
    """Whether it needs a connection like those of the proxy port, whose watch follows all shards."""


METHODS: Final = {
    f"/raftkv.v1.KV/{method.name}": method
    for method in (
        Method("Get", kv_pb2.GetRequest, _get, may_write=False),
        Method("Set", kv_pb2.SetRequest, _set, may_write=True),
        Method("Delete", kv_pb2.DeleteRequest, _delete, may_write=True),
        Method("Execute", kv_pb2.ExecuteRequest, _execute, may_write=True),
        Method("Watch", kv_pb2.WatchRequest, _watch, may_write=False, is_lasting=True),
    )
}
"""The methods by their HTTP/2 path."""
