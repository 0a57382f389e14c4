"""Handles an API request: checks the origin, routes, authenticates, parses, runs the commands and responds.

The body is read only after authentication. This uses aiohttp's low-level server, because its ``Application`` would
normalize the path before routing, ask unauthenticated clients to send their request bodies, and produce some error
responses itself.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from contextlib import closing, suppress
from typing import Final

from aiohttp import web

from raftkv import __version__
from raftkv.config import Settings
from raftkv.serialization import encode_json
from raftkv.server import console
from raftkv.server.client_state import CONSOLE_CLIENT_NAME, SMALL_BYTES
from raftkv.server.http_api import browsers, parsing
from raftkv.server.http_api.buffers import MessageBuffer
from raftkv.server.http_api.caller import Caller
from raftkv.server.http_api.connection import LocalConnection
from raftkv.server.http_api.execution import log_in, run
from raftkv.server.http_api.openapi import BYTES, JSON, describe
from raftkv.server.http_api.problems import ProblemError, internal_problem, not_serving
from raftkv.server.http_api.replies import check_escaped_size
from raftkv.server.http_api.routes import ROUTES
from raftkv.server.http_api.routing import Route
from raftkv.server.http_api.schemas import IDEMPOTENCY_KEY, QueryParams, ReadParams, Value, Values
from raftkv.server.http_api.streams import EventStream
from raftkv.server.monitoring import KEEPALIVE_TIMEOUT_S
from raftkv.server.proxy import ProxyHost

_DESCRIPTION: Final = "/openapi.json"
_PUBLIC: Final = frozenset({"/", "/health", _DESCRIPTION})


class Api(web.Server):
    """The HTTP server for ``api_listen``."""

    def __init__(self, settings: Settings) -> None:
        super().__init__(self._handle, handler_cancellation=True)
        self._first_settings = settings
        self.node: ProxyHost | None = None
        """The running node, or None during recovery and shutdown."""

    def __call__(self) -> web.RequestHandler:
        return _Protocol(
            self,
            loop=asyncio.get_running_loop(),
            keepalive_timeout=KEEPALIVE_TIMEOUT_S,
            auto_decompress=False,
            access_log=None,  # type: ignore[arg-type]  # as aiohttp documents it
        )

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        headers = dict(browsers.SECURITY_HEADERS)
        try:
            headers |= browsers.check_origin(request, self._settings)
            response = await self._dispatch(request, headers)
        except ProblemError as error:
            response = error.response()
        except Exception as error:  # noqa: BLE001 -- fails only this request
            response = internal_problem(error, request.method).response()
        if response.prepared:  # a stream
            return response
        for name, value in headers.items():
            response.headers.setdefault(name, value)
        browsers.avoid_login_dialog(request, response)
        # If the client awaits 100 Continue, its next request would be read as this body.
        if not request.content.is_eof():
            response.force_close()
        await self._send_if_large(request, response)
        return response

    async def _send_if_large(self, request: web.BaseRequest, response: web.StreamResponse) -> None:
        """Send a large response here instead of leaving it to aiohttp, so that it counts until the client has read it."""
        size = response.content_length or 0
        if size > SMALL_BYTES and self.node is not None and request.transport is not None:
            with (
                closing(MessageBuffer(self.node.clients.memory, request.transport)) as buffer,
                suppress(ConnectionError),
            ):
                buffer.hold(size)
                await response.prepare(request)
                await response.write_eof()

    async def _dispatch(self, request: web.BaseRequest, headers: dict[str, str]) -> web.StreamResponse:
        path, key, query = parsing.parse_target(request)
        if path == console.PATH or path.startswith(f"{console.PATH}/"):
            return self._console(request, path)
        methods: Collection[str] = ("GET",) if path in _PUBLIC else ROUTES.get(path, ())
        if not methods:
            raise ProblemError("NOROUTE", f"the routes are {', '.join(ROUTES)}; {_DESCRIPTION} describes them")
        method = "GET" if request.method == "HEAD" else request.method
        if method not in methods:
            allowed = ", ".join(methods)
            if method == "OPTIONS":
                return browsers.preflight(allowed)
            raise ProblemError("METHOD", f"{path} takes {allowed}", headers={"Allow": allowed})
        if path in _PUBLIC:
            return _response(describe() if path == _DESCRIPTION else self._health())
        return await self._serve(request, ROUTES[path][method], key, query, headers)

    async def _serve(
        self, request: web.BaseRequest, route: Route, key: bytes, query: str, headers: dict[str, str]
    ) -> web.StreamResponse:
        node = self._serving()
        if (transport := request.transport) is None:
            raise ProblemError("CLOSED", "the client has disconnected")
        with LocalConnection(node, transport) as connection:
            if request.headers.get("X-Requested-With") == CONSOLE_CLIENT_NAME:
                connection.client.name = CONSOLE_CLIENT_NAME
            await log_in(connection, parsing.parse_credentials(request))
            params = parsing.parse_parameters(query, route.query)
            name = parsing.parse_idempotency_key(request) if route.takes_idempotency_key else None
            with closing(MessageBuffer(node.clients.memory, transport)) as buffer:
                body = await parsing.read_body(request, route.body, node.settings.api_max_body_bytes, buffer.hold)
            given = {"key": key, "query": params, "body": body}
            if route.kind == "plan":
                assert isinstance(params, QueryParams)
                plan = route.function(**{take: given[take] for take in route.takes})
                result = await run(connection, plan, params, name, headers)
                if isinstance(result, Value | Values) and isinstance(params, ReadParams):  # a pop would lose its values
                    check_escaped_size(result, node.settings.client_output_buffer_limit)
                return _response(result)
            if request.method not in {"GET", "HEAD"} and IDEMPOTENCY_KEY in request.headers:
                raise ProblemError("INVALID", f"this route cannot run exactly once; send it without {IDEMPOTENCY_KEY}")
            with closing(Caller(connection)) as caller:
                given["caller"] = caller
                caller.require(*route.needs)
                result = route.function(**{take: given[take] for take in route.takes})
                if route.kind == "stream":
                    return await EventStream(request, headers, caller).serve(result)
                return _response(await result)

    def _console(self, request: web.BaseRequest, path: str) -> web.Response:
        if not console.is_enabled(self._settings):
            raise ProblemError("DISABLED", console.why_disabled(self._settings))
        if request.method not in {"GET", "HEAD"}:
            raise ProblemError("METHOD", f"{console.PATH} takes GET", headers={"Allow": "GET"})
        response = console.respond(request, path)
        if response is None:
            raise ProblemError("NOROUTE", f"the console has no such file; open {console.PATH}")
        return response

    @property
    def _settings(self) -> Settings:
        return self._first_settings if self.node is None else self.node.settings

    def _serving(self) -> ProxyHost:
        if self.node is None:
            raise not_serving()
        return self.node

    def _health(self) -> dict[str, str]:
        if self._serving().replicator.status().halted:
            raise ProblemError("MISCONF", "this node has halted; its log says why")
        return {"status": "ok", "name": "raftkv", "version": __version__, "openapi": _DESCRIPTION}


class _Protocol(web.RequestHandler):
    """One HTTP connection."""

    __slots__ = ()

    def handle_error(
        self,
        _request: web.BaseRequest,
        _status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Respond to a request that aiohttp cannot parse. No other errors arrive here, because the handler catches
        them.
        """
        # The rest of the message quotes the line, which may contain a password.
        cause = (message or type(exc).__name__).partition(":")[0]
        response = ProblemError(
            "INVALID", f"invalid HTTP request: {cause}; keys and parameters in a URL must be percent-encoded"
        ).response()
        response.headers.update(browsers.SECURITY_HEADERS)
        response.force_close()
        return response

    def log_exception(self, *args: object, **kw: object) -> None:
        """Do not log the exception. aiohttp calls this when the body of an already rejected request is malformed, and
        logging that would let unauthenticated clients flood the log.
        """


def _response(body: object) -> web.Response:
    if isinstance(body, bytes):
        return web.Response(body=body, content_type=BYTES)
    # Without the charset, Windows PowerShell reads Latin-1.
    return web.Response(body=encode_json(body) + b"\n", content_type=JSON, charset="utf-8")
