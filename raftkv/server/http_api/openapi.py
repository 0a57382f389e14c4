"""Generates the OpenAPI document from the route declarations."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from typing import Any, Final

import msgspec

from raftkv import __version__
from raftkv.server.http_api.problems import PROBLEM_JSON, STATUSES, Problem
from raftkv.server.http_api.routes import ROUTES
from raftkv.server.http_api.routing import Route
from raftkv.server.http_api.schemas import IDEMPOTENCY_KEY, IDEMPOTENCY_KEY_PATTERN, INDEX, REPLAYED
from raftkv.server.http_api.streams import EVENT_STREAM

JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
STREAMS_TAG: Final = "streams"
_SCHEMA: Final = "#/components/schemas/{name}"
_KEY: Final = {
    "name": "key",
    "in": "path",
    "required": True,
    "description": "Any bytes, percent-encoded.",
    "schema": {"type": "string", "minLength": 1},
}
_IDEMPOTENCY_KEY: Final = {
    "name": IDEMPOTENCY_KEY,
    "in": "header",
    "description": "Retries with the same key get the response of the first attempt.",
    "schema": {"type": "string", "pattern": IDEMPOTENCY_KEY_PATTERN},
}
_INDEX: Final = {
    INDEX: {
        "description": "A log index that covers this response; with shards, SHARD:INDEX for each, joined by commas.",
        "schema": {"type": "string", "pattern": "^([0-9]+:)?[0-9]+$"},
    }
}
_REPLAYED: Final = {
    REPLAYED: {"description": "The response is replayed from an earlier attempt.", "schema": {"type": "boolean"}}
}
_SECURITY: Final = {
    "basic": {"type": "http", "scheme": "basic"},
    "bearer": {"type": "http", "scheme": "bearer", "description": "USER:TOKEN, or TOKEN for the default user."},
}


@cache
def describe() -> dict[str, Any]:
    """Return the OpenAPI document. It is served without authentication, so it reveals nothing about this cluster."""
    routes = [route for methods in ROUTES.values() for route in methods.values()]
    used = (shape for route in routes for shape in (route.body, route.response) if shape not in {None, bytes})
    shapes = [*dict.fromkeys([*used, Problem])]
    references, schemas = msgspec.json.schema_components(shapes, ref_template=_SCHEMA)
    schema_of = {bytes: {"type": "string", "format": "binary"}, **dict(zip(shapes, references, strict=True))}
    problems = {
        str(status): {
            "description": ", ".join(code for code, its in STATUSES.items() if its == status),
            "content": {PROBLEM_JSON: {"schema": schema_of[Problem]}},
        }
        for status in STATUSES.values()
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "raftkv", "version": __version__, "description": "Any node accepts any request."},
        "security": [{name: []} for name in _SECURITY],
        "paths": {
            path: {method.lower(): _operation(route, problems, schema_of) for method, route in methods.items()}
            for path, methods in ROUTES.items()
        },
        "components": {"schemas": schemas, "responses": problems, "securitySchemes": _SECURITY},
    }


def _operation(route: Route, statuses: Iterable[str], schema_of: Mapping[Any, Any]) -> dict[str, Any]:
    success: dict[str, Any] = {"description": "OK", "content": _content(route.response, schema_of)}
    operation: dict[str, Any] = {
        "operationId": route.function.__name__,
        "summary": " ".join((route.function.__doc__ or "").partition("\n\n")[0].split()),
        "parameters": list(_parameters(route)),
        "responses": {"200": success, **{status: {"$ref": f"#/components/responses/{status}"} for status in statuses}},
    }
    if route.kind == "plan":
        success["headers"] = _INDEX | _REPLAYED if route.takes_idempotency_key else _INDEX
    elif route.kind == "stream":
        operation["tags"] = [STREAMS_TAG]
        success["description"] = "Server-sent events, whose data is JSON. An event named problem ends the stream."
        success["content"] = {EVENT_STREAM: {"schema": {"type": "string"}, "x-event-data": schema_of[route.response]}}
    if route.needs:
        commands = ", ".join(b" ".join(argv).decode() for argv in route.needs)
        operation["description"] = f"The user needs permission for {commands}."
    if route.body is not None:
        required = route.body is not bytes and any(field.required for field in msgspec.structs.fields(route.body))
        operation["requestBody"] = {"required": required, "content": _content(route.body, schema_of)}
    return operation


def _parameters(route: Route) -> Iterator[dict[str, Any]]:
    if "key" in route.takes:
        yield _KEY
    query = msgspec.json.schema(route.query)["$defs"][route.query.__name__]
    for name, field in query["properties"].items():
        schema = field.get("anyOf", [field])[0]  # a URL cannot express null; the parameter is omitted instead
        parameter = {"name": name, "in": "query", "description": schema.pop("description", ""), "schema": schema}
        yield parameter | ({"required": True} if name in query["required"] else {})
    if route.takes_idempotency_key:
        yield _IDEMPOTENCY_KEY


def _content(shape: Any, schema_of: Mapping[Any, Any]) -> dict[str, Any]:
    return {BYTES if shape is bytes else JSON: {"schema": schema_of[shape]}}
