"""The HTTP API of toxiproxy 2: routes, bodies, status codes and errors are those of Shopify's server."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import Any, Final, TypeAlias, TypeVar

import msgspec
from aiohttp import web

from chaos.toxiproxy.proxy import Proxy
from chaos.toxiproxy.toxics import DIRECTIONS, TYPES, Toxic, behaviour

VERSION: Final = "2.7.0+raftkv"
"""The version of Shopify's server whose API is implemented, with a suffix that identifies this implementation."""

T = TypeVar("T")
Handler: TypeAlias = Callable[[web.Request], Awaitable[web.StreamResponse]]


class ApiError(Exception):
    """An error that is sent to the client as a JSON response with this HTTP status."""

    def __init__(self, status: HTTPStatus, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


class ProxyBody(msgspec.Struct):
    """The request body that describes a proxy. Omitted fields are None."""

    name: str = ""
    listen: str | None = None
    upstream: str | None = None
    enabled: bool | None = None


class ToxicBody(msgspec.Struct):
    """The request body that describes a toxic."""

    name: str = ""
    type: str = ""
    stream: str = "downstream"
    toxicity: float | None = None
    attributes: dict[str, Any] | None = None


class Api:
    """The proxies of a server, and the HTTP handlers that query and change them."""

    def __init__(self, seed: int) -> None:
        self.proxies: dict[str, Proxy] = {}
        self._seed = seed
        self._lock = asyncio.Lock()

    def application(self) -> web.Application:
        """Build the aiohttp application with all routes."""
        app = web.Application(middlewares=[self._middleware])
        app.add_routes(
            [
                web.get("/version", self._version),
                web.post("/reset", self._reset),
                web.post("/populate", self._populate),
                web.get("/proxies", self._list),
                web.post("/proxies", self._create),
                web.get("/proxies/{proxy}", self._show),
                web.post("/proxies/{proxy}", self._update),
                web.patch("/proxies/{proxy}", self._update),
                web.delete("/proxies/{proxy}", self._delete),
                web.get("/proxies/{proxy}/toxics", self._list_toxics),
                web.post("/proxies/{proxy}/toxics", self._create_toxic),
                web.get("/proxies/{proxy}/toxics/{toxic}", self._show_toxic),
                web.post("/proxies/{proxy}/toxics/{toxic}", self._update_toxic),
                web.patch("/proxies/{proxy}/toxics/{toxic}", self._update_toxic),
                web.delete("/proxies/{proxy}/toxics/{toxic}", self._delete_toxic),
            ]
        )
        return app

    @web.middleware
    async def _middleware(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Handle one request at a time, and convert errors to JSON responses."""
        if request.headers.get("User-Agent", "").startswith("Mozilla/"):
            # Reject browsers: any web page could make one send requests to this port.
            return web.Response(status=HTTPStatus.FORBIDDEN, text="User agent not allowed\n")
        await request.read()  # read before taking the lock, so that a slow client blocks no other
        try:
            async with self._lock:
                return await handler(request)
        except ApiError as error:
            return _json({"error": error.message, "status": error.status}, error.status)

    # ------------------------------------------------------------------ all proxies
    async def _version(self, _request: web.Request) -> web.Response:
        return _json({"version": VERSION})

    async def _list(self, _request: web.Request) -> web.Response:
        return _json({name: proxy.to_json() for name, proxy in self.proxies.items()})

    async def _reset(self, _request: web.Request) -> web.Response:
        for proxy in self.proxies.values():
            for name in list(proxy.toxics):
                proxy.remove_toxic(name)
        for proxy in self.proxies.values():
            await _start(proxy)
        return web.Response(status=HTTPStatus.NO_CONTENT)

    async def _populate(self, request: web.Request) -> web.Response:
        bodies = await _body(request, list[ProxyBody])
        proxies = await self.populate(bodies)
        return _json({"proxies": [proxy.to_json() for proxy in proxies]}, HTTPStatus.CREATED)

    async def populate(self, bodies: list[ProxyBody]) -> list[Proxy]:
        """Create these proxies, replacing existing proxies of the same name unless their addresses are unchanged."""
        new = [self._build_proxy(body, f" at proxy {number}") for number, body in enumerate(bodies, 1)]
        if twice := {proxy.name for proxy in new if sum(proxy.name == other.name for other in new) > 1}:
            raise ApiError(HTTPStatus.BAD_REQUEST, f"bad request body: {', '.join(sorted(twice))} is listed twice")
        for body, proxy in zip(bodies, new, strict=True):
            old = self.proxies.get(proxy.name)
            if (
                old is not None
                and old.upstream == proxy.upstream
                and proxy.listen in (old.configured_listen, old.listen)
            ):
                continue
            if old is not None:
                old.stop()
            self.proxies[proxy.name] = proxy
            if body.enabled is not False:
                await _start(proxy)
        return [self.proxies[proxy.name] for proxy in new]

    async def _create(self, request: web.Request) -> web.Response:
        body = await _body(request, ProxyBody)
        proxy = self._build_proxy(body)
        if proxy.name in self.proxies:
            raise ApiError(HTTPStatus.CONFLICT, "proxy already exists")
        if body.enabled is not False:
            await _start(proxy)
        self.proxies[proxy.name] = proxy
        return _json(proxy.to_json(), HTTPStatus.CREATED)

    def _build_proxy(self, body: ProxyBody, where: str = "") -> Proxy:
        for field in ("name", "upstream"):
            if not getattr(body, field):
                raise ApiError(HTTPStatus.BAD_REQUEST, f"missing required field: {field}{where}")
        return _proxy(body.name, body.listen or "127.0.0.1:0", body.upstream or "", self._seed)

    # ------------------------------------------------------------------ one proxy
    def _proxy(self, request: web.Request) -> Proxy:
        proxy = self.proxies.get(request.match_info["proxy"])
        if proxy is None:
            raise ApiError(HTTPStatus.NOT_FOUND, "proxy not found")
        return proxy

    async def _show(self, request: web.Request) -> web.Response:
        return _json(self._proxy(request).to_json())

    async def _update(self, request: web.Request) -> web.Response:
        proxy = self._proxy(request)
        body = await _body(request, ProxyBody)
        listen, upstream = body.listen or proxy.listen, body.upstream or proxy.upstream
        enabled = proxy.enabled if body.enabled is None else body.enabled
        if listen not in (proxy.listen, proxy.configured_listen) or upstream != proxy.upstream:
            changed = _proxy(proxy.name, listen, upstream, self._seed)
            changed.toxics = proxy.toxics
            proxy.stop()
            self.proxies[proxy.name] = proxy = changed
        if enabled:
            await _start(proxy)
        else:
            proxy.stop()
        return _json(proxy.to_json())

    async def _delete(self, request: web.Request) -> web.Response:
        proxy = self._proxy(request)
        proxy.stop()
        del self.proxies[proxy.name]
        return web.Response(status=HTTPStatus.NO_CONTENT)

    # ------------------------------------------------------------------ toxics
    def _toxic(self, request: web.Request) -> tuple[Proxy, Toxic]:
        proxy = self._proxy(request)
        toxic = proxy.toxics.get(request.match_info["toxic"])
        if toxic is None:
            raise ApiError(HTTPStatus.NOT_FOUND, "toxic not found")
        return proxy, toxic

    async def _list_toxics(self, request: web.Request) -> web.Response:
        return _json(list(self._proxy(request).toxics.values()))

    async def _create_toxic(self, request: web.Request) -> web.Response:
        proxy = self._proxy(request)
        body = await _body(request, ToxicBody)
        stream = next((direction for direction in DIRECTIONS if direction == body.stream.lower()), None)
        if stream is None:
            raise ApiError(HTTPStatus.BAD_REQUEST, f"stream was invalid: {body.stream!r}; it is upstream or downstream")
        if body.type not in TYPES:
            raise ApiError(HTTPStatus.BAD_REQUEST, f"invalid toxic type: {body.type!r}; there are {', '.join(TYPES)}")
        name = body.name or f"{body.type}_{body.stream}"
        if name in proxy.toxics:
            raise ApiError(HTTPStatus.CONFLICT, "toxic already exists")
        toxicity = 1.0 if body.toxicity is None else body.toxicity
        toxic = _validated(
            lambda: Toxic(behaviour(body.type, body.attributes or {}), name, body.type, stream, toxicity)
        )
        proxy.put_toxic(toxic)
        return _json(toxic)

    async def _show_toxic(self, request: web.Request) -> web.Response:
        return _json(self._toxic(request)[1])

    async def _update_toxic(self, request: web.Request) -> web.Response:
        proxy, toxic = self._toxic(request)
        body = await _body(request, ToxicBody)
        toxicity = toxic.toxicity if body.toxicity is None else body.toxicity
        changed = _validated(lambda: toxic.changed(body.attributes or {}, toxicity))
        proxy.put_toxic(changed)
        return _json(changed)

    async def _delete_toxic(self, request: web.Request) -> web.Response:
        proxy, toxic = self._toxic(request)
        proxy.remove_toxic(toxic.name)
        return web.Response(status=HTTPStatus.NO_CONTENT)


def _json(value: object, status: HTTPStatus = HTTPStatus.OK) -> web.Response:
    return web.Response(body=msgspec.json.encode(value), status=status, content_type="application/json")


def _validated(build: Callable[[], T]) -> T:
    """Return ``build()``, converting a ValueError into a 400 response."""
    try:
        return build()
    except ValueError as error:  # includes msgspec's errors
        raise ApiError(HTTPStatus.BAD_REQUEST, f"bad request body: {error}") from None


async def _body(request: web.Request, kind: type[T]) -> T:
    """Decode the request body as JSON, regardless of its Content-Type."""
    data = await request.read()
    return _validated(lambda: decode_body(data, kind))


def decode_body(text: bytes | str, kind: type[T]) -> T:
    """Decode JSON as Go's encoding/json does for Shopify's server. Raises ValueError.

    Field names match in any letter case, the last of equal names wins, and null leaves a field at its default.
    """
    try:
        fields = json.loads(text, object_pairs_hook=_fields, parse_constant=_refuse_constant)
    except RecursionError:
        raise ValueError("JSON is nested too deeply") from None
    return msgspec.convert(fields, kind)


def _fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    return {name.lower(): value for name, value in pairs if value is not None}


def _refuse_constant(name: str) -> None:
    raise ValueError(f"{name} is not valid JSON")


def _proxy(name: str, listen: str, upstream: str, seed: int) -> Proxy:
    return _validated(lambda: Proxy(name, listen, upstream, seed))


async def _start(proxy: Proxy) -> None:
    try:
        await proxy.start()
    except OSError as error:
        message = f"{proxy.name} cannot listen on {proxy.listen}: {error.strerror or error}"
        raise ApiError(HTTPStatus.INTERNAL_SERVER_ERROR, message) from None
