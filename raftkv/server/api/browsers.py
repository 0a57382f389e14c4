"""Any page that somebody opens can make their browser send requests here, from inside their network. They are refused.

- A script's request, and any POST, names the page in ``Origin``.
- An image, a frame or a link does not, but says ``Sec-Fetch-Site``. Where it does not even that, it is a GET, which changes
  nothing, and :data:`ALWAYS` keeps the page from using the answer.
- A page whose own name was pointed at this address (DNS rebinding) is no stranger to the browser, but has that name in
  ``Host``.
"""

from __future__ import annotations

import re
from typing import Final

from aiohttp import web

from raftkv.config import Settings
from raftkv.config_values import split_address
from raftkv.server.api.problems import ProblemError
from raftkv.server.api.shapes import IDEMPOTENCY_KEY, INDEX, REPLAYED

ALWAYS: Final = {
    "Server": "raftkv",
    "Cache-Control": "no-store",
    "X-Content-Type-Options": "nosniff",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Content-Security-Policy": "default-src 'none'; frame-ancestors 'none'",
}
"""Headers of every answer."""
_PORT: Final = re.compile(r"\.?(:[0-9]*)?\Z")
_NOT_IN_DNS: Final = re.compile(r"localhost|[0-9]+(\.[0-9]+){3}|\[[0-9a-f:.]+\]")


def admit(request: web.BaseRequest, settings: Settings) -> dict[str, str]:
    """The headers that let the asking page, if there is one, read the answer. Raises ProblemError."""
    host = _PORT.sub("", request.headers.get("Host", "localhost").lower())
    if not (_NOT_IN_DNS.fullmatch(host) or _is_own(host, settings)):
        raise ProblemError("HOST", f"this node does not know itself as {host!r}; add that name to api_hosts")
    origin = request.headers.get("Origin")
    if origin is None:
        if request.headers.get("Sec-Fetch-Site", "none") not in {"none", "same-origin"}:
            raise ProblemError(
                "ORIGIN", "pages may not link to or embed this address; those of api_origins may fetch it"
            )
        return {}
    if origin.lower() not in settings.api_origins:
        raise ProblemError("ORIGIN", f"pages of {origin!r} may not ask; api_origins lists those that may")
    return {
        "Access-Control-Allow-Origin": origin,
        "Access-Control-Expose-Headers": f"{INDEX}, {REPLAYED}, Retry-After",
        "Vary": "Origin",
    }


def preflight(methods: str) -> web.Response:
    """The answer to OPTIONS, which a browser sends without credentials."""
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
    return any(host == split_address(one)[0].lower() for one in (settings.api_listen, settings.advertise))
