"""Rejects cross-origin browser requests. Any web page can make a browser send requests from inside its network.

- Requests from scripts, and all POST requests, carry the page's origin in the ``Origin`` header.
- Requests for images, frames and links carry the ``Sec-Fetch-Site`` header instead. A request with neither header is a
  GET, which changes nothing, and :data:`SECURITY_HEADERS` stops the page from using the response.
- With DNS rebinding the browser considers the page same-origin, but ``Host`` then carries the page's host name, which
  is rejected because it is not a known name of this node.
"""

from __future__ import annotations

import re
from typing import Final

from aiohttp import web

from raftkv.config import Settings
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
    if not (_NOT_IN_DNS.fullmatch(host) or _is_own(host, settings)):
        raise ProblemError("HOST", f"{host!r} is not a known host name of this node; add that name to api_hosts")
    origin = request.headers.get("Origin")
    if origin is None:
        if request.headers.get("Sec-Fetch-Site", "none") not in {"none", "same-origin"}:
            raise ProblemError(
                "ORIGIN", "pages may not link to or embed this address; pages listed in api_origins may fetch it"
            )
        return {}
    if origin.lower() not in settings.api_origins:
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


def _is_own(host: str, settings: Settings) -> bool:
    if host in settings.api_hosts or "*" in settings.api_hosts:
        return True
    return any(host == split_address(item)[0].lower() for item in (settings.api_listen, settings.advertise))
