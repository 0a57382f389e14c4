"""Generates the OpenAPI document from the route declarations."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import cache
from typing import Any, Final

import msgspec

from raftkv import __version__
from raftkv.server.http_api.problems import PROBLEM_JSON, STATUSES, Problem
from raftkv.server.http_api.routes import ROUTES, Route
from raftkv.server.http_api.schemas import IDEMPOTENCY_KEY, IDEMPOTENCY_KEY_PATTERN, INDEX, REPLAYED

JSON: Final = "application/json"
BYTES: Final = "application/octet-stream"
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
_INDEX: Final = {INDEX: {"description": "A log index that covers this response.", "schema": {"type": "integer"}}}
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
    shapes = [shape for route in routes for shape in (route.body, route.response) if shape not in {None, bytes}]
    _, schemas = msgspec.json.schema_components([*shapes, Problem], ref_template=_SCHEMA)
    problems = {
        str(status): {
            "description": ", ".join(code for code, its in STATUSES.items() if its == status),
            "content": _content(Problem, PROBLEM_JSON),
        }
        for status in STATUSES.values()
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "raftkv", "version": __version__, "description": "Any node accepts any request."},
        "security": [{name: []} for name in _SECURITY],
        "paths": {
            path: {method.lower(): _operation(route, problems) for method, route in methods.items()}
            for path, methods in ROUTES.items()
        },
        "components": {"schemas": schemas, "responses": problems, "securitySchemes": _SECURITY},
    }


def _operation(route: Route, statuses: Iterable[str]) -> dict[str, Any]:
    headers = _INDEX | _REPLAYED if route.writes else _INDEX
    operation: dict[str, Any] = {
        "operationId": route.plan.__name__,
        "summary": route.plan.__doc__,
        "parameters": list(_parameters(route)),
        "responses": {
            "200": {"description": "OK", "headers": headers, "content": _content(route.response)},
            **{status: {"$ref": f"#/components/responses/{status}"} for status in statuses},
        },
    }
    if route.body is not None:
        required = route.body is not bytes and any(field.required for field in msgspec.structs.fields(route.body))
        operation["requestBody"] = {"required": required, "content": _content(route.body)}
    return operation


def _parameters(route: Route) -> Iterator[dict[str, Any]]:
    if "key" in route.takes:
        yield _KEY
    for name, field in msgspec.json.schema(route.query)["$defs"][route.query.__name__]["properties"].items():
        schema = field.get("anyOf", [field])[0]  # a URL cannot express null; the parameter is omitted instead
        yield {"name": name, "in": "query", "description": schema.pop("description", ""), "schema": schema}
    if route.writes:
        yield _IDEMPOTENCY_KEY


def _content(shape: type, media_type: str = JSON) -> dict[str, Any]:
    if shape is bytes:
        return {BYTES: {"schema": {"type": "string", "format": "binary"}}}
    return {media_type: {"schema": {"$ref": _SCHEMA.format(name=shape.__name__)}}}
