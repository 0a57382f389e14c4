"""Serves the console's files. They hold no data, so they need no credentials.

A request only selects an entry of a table, and never names a file. The table is read at the first request.
"""

from __future__ import annotations

from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from aiohttp import web

from raftkv.config import Settings
from raftkv.util.setting_types import is_loopback, split_address

PATH: Final = "/console"
STATIC: Final = Path(__file__).with_name("static")
MEDIA_TYPES: Final = {".html": "text/html", ".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}
_HEADERS: Final = {
    "Cache-Control": "no-cache",
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'; trusted-types 'none'",
    "Cross-Origin-Opener-Policy": "same-origin",
    "Referrer-Policy": "same-origin",
}


class _File(NamedTuple):
    body: bytes
    media_type: str
    etag: str


def is_enabled(settings: Settings) -> bool:
    """Return whether the node serves the console."""
    if settings.console in {"yes", "no"}:
        return settings.console == "yes"
    return is_loopback(split_address(settings.api_listen)[0])


def why_disabled(settings: Settings) -> str:
    """Return the cause and the remedy, for a node that does not serve the console."""
    cause = "the console setting is no" if settings.console == "no" else "api_listen is not a loopback address"
    return f"the console is off because {cause}; start the node with --console yes, or run CONFIG SET console yes"


def respond(request: web.BaseRequest, path: str) -> web.Response | None:
    """Return the response to a GET of ``path``, or None if the console has no such file."""
    if path == f"{PATH}/":  # the page's URLs are relative, so that a proxy can add a prefix
        return web.Response(status=307, headers={"Location": f"..{PATH}"})
    file = _files().get(path)
    if file is None:
        return None
    headers = _HEADERS | {"ETag": f'"{file.etag}"'}
    if any(tag.value == file.etag for tag in request.if_none_match or ()):
        return web.Response(status=304, headers=headers)
    return web.Response(body=file.body, content_type=file.media_type, charset="utf-8", headers=headers)


@cache
def _files() -> dict[str, _File]:
    files = {}
    for path in STATIC.rglob("*"):
        if path.suffix in MEDIA_TYPES:
            body, name = path.read_bytes(), path.relative_to(STATIC).as_posix()
            url = PATH if name == "index.html" else f"{PATH}/{name}"
            files[url] = _File(body, MEDIA_TYPES[path.suffix], sha256(body).hexdigest()[:32])
    return files
