"""Declares routes. A function's signature is the whole declaration, and generates the OpenAPI document too.

=====================================  ========================================================================
Function                               Route
=====================================  ========================================================================
``def f(...) -> Plan[T]``              runs one transaction, with ``?db=``, read modes and idempotency keys
``async def f(...) -> T``              does its own work through ``caller``
``async def f() -> AsyncIterator[T]``  sends each value that it yields as a server-sent event
=====================================  ========================================================================

The function takes any of ``key``, ``query``, ``body`` and ``caller``. The types of ``query`` and ``body`` validate the
request. ``bytes`` means a raw body.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final, Generic, Literal, TypeVar, get_args, get_type_hints

from raftkv.commands.registry import Argv
from raftkv.commands.request_memory import RequestMemory
from raftkv.server.http_api.schemas import NoParams, QueryParams, ReadParams, Strict

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

KEY: Final = "{key}"
"""The placeholder at the end of a path. It matches the rest of the path, including slashes."""


@dataclass(frozen=True, slots=True)
class Plan(Generic[T]):
    """The commands to run for one request, and how to build the response."""

    commands: list[Argv]
    respond: Callable[[Any], T]
    """Builds the response from the reply to the last command."""
    needs_consensus: str = ""
    """Names the feature that needs a linearizable database, if any. An eventual database might run it only partly."""
    failure: str = "ERR"
    """The error code that replaces ERR in the response. Set only if an ERR can be caused by nothing but the key's
    current value.
    """
    checked_form: list[Argv] | None = None
    """Replaces ``commands`` in a cluster that can have hooks, if a hook could refuse one after another has had effect."""
    batch: Literal["transaction", "pipeline"] | None = None
    """Set for commands that the client chose. ``respond`` then gets all replies, with their types and their errors."""
    validate: Callable[[RequestMemory | None], None] | None = None
    """Raises ProblemError for invalid input, whose parsing needs a memory budget."""


@dataclass(frozen=True, slots=True)
class Route:
    """The function and types for one HTTP method on one path."""

    function: Callable[..., Any]
    kind: Literal["plan", "handler", "stream"]
    takes: frozenset[str]
    """The parameters that the function takes, out of key, query, body and caller."""
    query: type[Strict]
    body: type | None
    response: Any
    """The type of the response, or of a stream's events."""
    needs: tuple[Argv, ...]

    @property
    def takes_idempotency_key(self) -> bool:
        """Whether the route is a plan that can modify data, regardless of its HTTP method."""
        return self.kind == "plan" and not issubclass(self.query, ReadParams)


ROUTES: Final[dict[str, dict[str, Route]]] = {}
"""All routes, by path and then by method. Importing :mod:`raftkv.server.http_api.routes` fills it."""


def route(
    method: str, path: str, query: type[Strict] | None = None, *, needs: tuple[str, ...] = ()
) -> Callable[[F], F]:
    """Declare a route. ``query`` gives the parameter type for a function that has no ``query`` argument.

    ``needs`` lists whole commands, such as ``"FAULT CUT *"``, that the user must be allowed to run for as long as the
    request lasts. The commands that a route does run are checked anyway.
    """

    def declare(function: F) -> F:
        types = get_type_hints(function)
        response = types.pop("return")
        kind: Literal["plan", "handler", "stream"] = "handler"
        if not inspect.iscoroutinefunction(function):
            kind = "stream" if inspect.isasyncgenfunction(function) else "plan"
            response = get_args(response)[0]
        params = types.get("query", query or (QueryParams if kind == "plan" else NoParams))
        commands = tuple(line.encode().split() for line in needs)
        declared = Route(function, kind, frozenset(types), params, types.get("body"), response, commands)
        assert not (method == "GET" and declared.takes_idempotency_key)
        assert method not in ROUTES.get(path, ()), f"{method} {path} is declared twice"
        ROUTES.setdefault(path, {})[method] = declared
        return function

    return declare
