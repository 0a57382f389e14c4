"""Rejects cross-origin browser requests. Any web page can make a browser send requests from inside its network.

- Requests from scripts, and all POST requests, carry the page's origin in the ``Origin`` header.
- Requests for images, frames and links carry the ``Sec-Fetch-Site`` header instead. A request with neither header is a
  GET, which changes nothing, and :data:`SECURITY_HEADERS` stops the page from using the response.
- With DNS rebinding the browser considers the page same-origin, but ``Host`` then carries the page's host name, which
  is rejected because it is not a known name of this node.
- The console's own requests have an ``Origin`` that equals ``Host``. That proves nothing after DNS rebinding, so it
  counts only for a host that is known by name, and not merely because ``api_hosts`` is ``*``.
"""

from __future__ import annotations

import re
from typing import Final

from aiohttp import web

from raftkv.config import Settings
from raftkv.server import console
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.schemas import IDEMPOTENCY_KEY, INDEX, REPLAYED
from raftkv.util.setting_types import split_address

SECURITY_HEADERS: Final = {
    "Server": "raftkv",
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
}
"""The headers added to every response."""
_PORT: Final = re.compile(r"\.?(:[0-9]*)?\Z")
_NOT_IN_DNS: Final = re.compile(r"localhost|[0-9]+(\.[0-9]+){3}|\[[0-9a-f:.]+\]")


def check_origin(request: web.BaseRequest, settings: Settings) -> dict[str, str]:
    """Check the request's host and origin, and return the CORS headers for the response. Raises ProblemError."""
    host = _PORT.sub("", request.headers.get("Host", "localhost").lower())
    known = _is_own(host, settings)
    if not (known or "*" in settings.api_hosts):
        raise ProblemError("HOST", f"{host!r} is not a known host name of this node; add that name to api_hosts")
    origin = request.headers.get("Origin")
    if origin is None:
        if request.headers.get("Sec-Fetch-Site", "none") not in {"none", "same-origin"} and not _opens_console(request):
            raise ProblemError(
                "ORIGIN", "pages may not link to or embed this address; pages listed in api_origins may fetch it"
            )
        return {}
    if origin.lower() not in settings.api_origins:
        if console.is_enabled(settings) and _is_same_origin(request, origin):
            if known:
                return {}
            raise ProblemError("ORIGIN", f"the console needs the name {host!r} in api_hosts; * is not enough")
        raise ProblemError("ORIGIN", f"origin {origin!r} is not allowed; add it to api_origins")
    return {
        "Access-Control-Allow-Origin": origin,
        "Access-Control-Expose-Headers": f"{INDEX}, {REPLAYED}, Retry-After",
        "Vary": "Origin",
    }


def preflight(methods: str) -> web.Response:
    """Return the response to a CORS preflight (OPTIONS), which browsers send without credentials."""
    headers = {
        "Allow": methods,
        "Access-Control-Allow-Methods": methods,
        "Access-Control-Allow-Headers": f"Authorization, Content-Type, {IDEMPOTENCY_KEY}",
        "Access-Control-Max-Age": "600",
    }
    return web.Response(status=204, headers=headers)


def avoid_login_dialog(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Ask a page's script for a bearer token, because a Basic challenge makes the browser show its own dialog."""
    if response.status == 401 and "X-Requested-With" in request.headers:
        response.headers["WWW-Authenticate"] = 'Bearer realm="raftkv"'


def _opens_console(request: web.BaseRequest) -> bool:
    """Return whether a link opens the console in a window of its own, where the linking page cannot reach it."""
    return (
        request.raw_path in {console.PATH, f"{console.PATH}/"} and request.headers.get("Sec-Fetch-Dest") == "document"
    )


def _is_same_origin(request: web.BaseRequest, origin: str) -> bool:
    # A proxy may have terminated TLS, so the scheme is unknown here. Browsers compare it, and say so in Sec-Fetch-Site.
    scheme, _, authority = origin.lower().partition("://")
    return (
        scheme in {"http", "https"}
        and authority == request.headers.get("Host", "").lower()
        and request.headers.get("Sec-Fetch-Site", "same-origin") == "same-origin"
    )


def _is_own(host: str, settings: Settings) -> bool:
    if _NOT_IN_DNS.fullmatch(host) or (host != "*" and host in settings.api_hosts):
        return True
    return any(host == split_address(item)[0].lower() for item in (settings.api_listen, settings.advertise))
