"""Parses the parts of a request, tolerating the quirks of common tools. Invalid input raises ProblemError."""

from __future__ import annotations

import asyncio
import base64
import codecs
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar
from urllib.parse import parse_qsl, unquote_to_bytes

import msgspec
from aiohttp import HttpVersion11, web
from aiohttp.http import HttpProcessingError

from raftkv.server.http_api.array_limits import check_array_limits
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.routing import KEY, ROUTES
from raftkv.server.http_api.schemas import IDEMPOTENCY_KEY, IDEMPOTENCY_KEY_PATTERN, Strict

P = TypeVar("P", bound=Strict)

BODY_TIMEOUT_S: Final = 60.0
_AUTHORITY: Final = re.compile(r"\Ahttps?://[^/?]*")
_LONE_PERCENT: Final = re.compile(r"%(?![0-9A-Fa-f]{2})")
_FLOAT: Final = re.compile(r"(?<=[:,\[\s])-?\d+(?=[.eE])(\.\d+)?([eE][+-]?\d+)?", re.ASCII)
_CHARSETS: Final = frozenset({"utf-8", "utf8", "us-ascii", "utf-16", "utf-16le", "iso-8859-1", "windows-1252"})


def parse_target(request: web.BaseRequest) -> tuple[str, bytes, str]:
    """Return the route's declared path, the key and the query string.

    They are parsed from the raw request, because a router would remove dot segments, merge slashes and leave non-UTF-8
    bytes encoded.
    """
    path, _, query = _AUTHORITY.sub("", request.raw_path).partition("?")
    first, _, key = path[1:].partition("/")
    declared = f"/{first}/{KEY}"
    if not key or declared not in ROUTES:
        return path, b"", query
    if _LONE_PERCENT.search(key):
        raise ProblemError("INVALID", "a percent sign in a key is written %25")
    return declared, unquote_to_bytes(_as_sent(key)), query


def parse_parameters(query: str, shape: type[Strict]) -> Strict:
    """Parse and validate the query string."""
    try:
        pairs = parse_qsl(_as_sent(query).decode(), keep_blank_values=True, errors="strict")
        if len(dict(pairs)) < len(pairs):
            raise ProblemError("INVALID", "a parameter is given twice")
        # msgspec would read null as "no expiry".
        if any(name == "ttl" and value.lower() == "null" for name, value in pairs):
            raise ProblemError("INVALID", "ttl is a number of seconds; leave it out for none")
    except UnicodeError as error:
        raise _invalid_parameters(shape, error) from None
    return convert_parameters(dict(pairs), shape)


def convert_parameters(given: Mapping[str, object], shape: type[P]) -> P:
    """Validate parameters."""
    try:
        return msgspec.convert(given, shape, strict=False)
    except (msgspec.ValidationError, UnicodeError) as error:
        raise _invalid_parameters(shape, error) from None


def _invalid_parameters(shape: type[Strict], error: Exception) -> ProblemError:
    return ProblemError("INVALID", f"parameters ({', '.join(shape.__struct_fields__)}): {error}")


def parse_credentials(request: web.BaseRequest) -> tuple[bytes, bytes] | None:
    """Return the user name and password from the Authorization header, or None if it is absent."""
    header = _single_header(request, "Authorization")
    return None if header is None else parse_authorization(_as_sent(header))


def parse_authorization(header: bytes) -> tuple[bytes, bytes]:
    """Return the user name and password from the value of an Authorization header."""
    scheme, _, given = header.partition(b" ")
    scheme, given = scheme.lower(), given.strip()
    if scheme == b"basic":
        try:
            given = base64.b64decode(given, validate=True)
        except ValueError:
            given = b""
    user, colon, password = given.partition(b":")
    if colon and scheme in {b"basic", b"bearer"}:
        return user or b"default", password
    if given and scheme == b"bearer":
        return b"default", given
    raise ProblemError(
        "NOAUTH", "Authorization takes Basic, 'Bearer USER:TOKEN', or 'Bearer TOKEN' for the default user"
    )


def parse_idempotency_key(request: web.BaseRequest) -> bytes | None:
    """Return the idempotency key verbatim. Quotes that some clients put around it count as part of the key."""
    return check_idempotency_key(_single_header(request, IDEMPOTENCY_KEY), IDEMPOTENCY_KEY)


def check_idempotency_key(given: str | None, field: str) -> bytes | None:
    """Validate and encode an idempotency key. ``field`` names it in the error."""
    if given is not None and not re.fullmatch(IDEMPOTENCY_KEY_PATTERN, given):
        raise ProblemError("INVALID", f"{field} takes 1 to 255 ASCII characters without spaces, such as a UUID")
    return None if given is None else given.encode()


async def read_body(request: web.BaseRequest, shape: type | None, limit: int, hold: Callable[[int], None]) -> Any:
    """Read and decode the body as ``shape``. The media type is ignored: curl and PowerShell default to a form type.

    ``hold`` is told the size of the part that has arrived.
    """
    data = await _read(request, limit, hold) if request.body_exists else b""
    if shape is bytes:
        return data
    if shape is None:
        # A DELETE with its JSON path in the body must not delete the whole document.
        if data.strip() not in {b"", b"{}"}:
            raise ProblemError("INVALID", f"{request.method} takes no body here; parameters belong in the URL")
        return None
    text = _decoded(data, (request.charset or "utf-8").lower())
    try:
        check_array_limits(text, shape)
        return _decode_json(text or "{}", shape)
    except msgspec.ValidationError as error:
        raise ProblemError("INVALID", f"body: {error}") from None
    except msgspec.DecodeError as error:
        hint = "if a shell has stripped its quotes, send it from a file; in PowerShell, use ConvertTo-Json"
        raise ProblemError("INVALID", f"body: {error}; {hint}") from None
    except RecursionError:
        raise ProblemError("INVALID", "body: JSON is nested too deeply") from None


def _decode_json(text: str, shape: type) -> Any:
    """Decode strictly, except that 5.0 is an integer, as in JSON Schema. PowerShell writes doubles that way."""
    try:
        return msgspec.json.decode(text, type=shape)
    except msgspec.ValidationError as error:
        if not re.match(r"Expected `int[^`]*`, got `float`", str(error)):
            raise
    # Lax decoding would also take "5", so check the body strictly first, with whole floats written as integers.
    msgspec.json.decode(_with_integers(text), type=shape)
    return msgspec.json.decode(text, type=shape, strict=False)


def _with_integers(text: str) -> bytearray:
    """Rewrite whole floats, even within strings. Parsing a document could take fifty times its size."""
    rewritten, at = bytearray(), 0
    for found in _FLOAT.finditer(text):
        if (number := float(found[0])).is_integer() and abs(number) < 2**53:
            rewritten += b"%b%d" % (text[at : found.start()].encode(), int(number))
            at = found.end()
    return rewritten + text[at:].encode()


async def _read(request: web.BaseRequest, limit: int, hold: Callable[[int], None]) -> bytes:
    if request.headers.get("Content-Encoding", "identity").lower() != "identity":
        raise ProblemError("ENCODING", "send the body without Content-Encoding")
    _check_size(request.content_length or 0, limit)
    if request.version >= HttpVersion11 and request.headers.get("Expect", "").lower() == "100-continue":
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # the real response has not started yet
    data = bytearray()
    try:
        async with asyncio.timeout(BODY_TIMEOUT_S):
            while chunk := await request.content.readany():
                data += chunk
                _check_size(len(data), limit)
                hold(len(data))
    except TimeoutError:
        raise ProblemError("SLOW", f"the body did not arrive within {BODY_TIMEOUT_S:g} s") from None
    except (web.RequestPayloadError, HttpProcessingError, ConnectionError) as error:
        raise ProblemError("INVALID", f"the body cannot be read: {error}") from None
    return bytes(data)


def _check_size(size: int, limit: int) -> None:
    if size > limit:
        raise ProblemError("TOOLARGE", f"the body is above {limit} bytes; send less, or raise api_max_body_bytes")


def _decoded(data: bytes, charset: str) -> str:
    if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):  # a file written by Windows PowerShell
        charset = "utf-16"
    if charset not in _CHARSETS:
        raise ProblemError("ENCODING", f"the charset {charset!r} is not supported; send UTF-8")
    try:
        return data.decode(charset).removeprefix("\ufeff")
    except UnicodeError:
        remedy = "in PowerShell, add -ContentType 'application/json; charset=utf-8'; bytes go to /raw/{key}"
        raise ProblemError("INVALID", f"the body is not {charset}; {remedy}") from None


def _single_header(request: web.BaseRequest, header: str) -> str | None:
    found = request.headers.getall(header, ())
    if len(found) > 1:
        raise ProblemError("INVALID", f"{header} is given twice")
    return found[0].strip(" \t") if found else None


def _as_sent(text: str) -> bytes:
    return text.encode(errors="surrogateescape")
