"""API errors as RFC 9457 problem documents. Each one states whether the request definitely had no effect."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Annotated, Final

from aiohttp import web
from msgspec import Meta, Struct

from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.serialization import encode_json
from raftkv.server.telemetry import internal_errors

PROBLEM_JSON: Final = "application/problem+json"
DETAIL_CHARACTERS_MAX: Final = 1000
"""The length limit of an error's detail, which may quote the request."""
STATUSES: Final = {
    "ERR": 400,
    "INVALID": 400,
    "CROSSSLOT": 400,
    "NOAUTH": 401,
    "WRONGPASS": 401,
    "NOPERM": 403,
    "ORIGIN": 403,
    "NOKEY": 404,
    "NOROUTE": 404,
    "NONODE": 404,
    "NOHISTORY": 404,
    "DISABLED": 404,
    "METHOD": 405,
    "SLOW": 408,
    "WRONGTYPE": 409,
    "CONFLICT": 409,
    "TOOOLD": 410,
    "TOOLARGE": 413,
    "ENCODING": 415,
    "HOST": 421,
    "REUSED": 422,
    "REJECTED": 422,
    "INTERNAL": 500,
    "CLUSTERDOWN": 503,
    "TRYAGAIN": 503,
    "LOADING": 503,
    "MISCONF": 503,
    "CLOSED": 503,
    "UNREACHABLE": 503,
    "UNKNOWN": 504,
    "TIMEOUT": 504,
    "NOSPACE": 507,
    "OOM": 507,
}
"""The HTTP status for each error code. Command errors with any other code map to 400."""
_HEADERS: Final = {401: {"WWW-Authenticate": 'Basic realm="raftkv", charset="UTF-8"'}, 503: {"Retry-After": "1"}}
_DISCARDED: Final = "Transaction discarded because of: "
_INTERNAL: Final = "internal error"


class Problem(Struct):
    """An error response (RFC 9457)."""

    title: str
    status: int
    code: Annotated[str, Meta(description="Machine-readable code. For a command error, its first word.")]
    detail: str
    definite: Annotated[bool, Meta(description="True: this attempt changed nothing. False: it may have, or still may.")]


class ProblemError(RaftKVError):
    """An error that ends a request with a problem document."""

    def __init__(
        self, code: str, message: str, *, definite: bool = True, headers: Mapping[str, str] | None = None
    ) -> None:
        super().__init__(message, code=code)
        self.definite = definite and code != UnknownOutcomeError.code
        self.status = STATUSES.get(code, 400)
        self._headers = headers or {}

    def document(self) -> Problem:
        """Build the problem document for this error."""
        detail = self.message[:DETAIL_CHARACTERS_MAX].encode(errors="backslashreplace").decode()
        return Problem(HTTPStatus(self.status).phrase, self.status, self.code, detail, self.definite)

    def response(self) -> web.Response:
        """Build the HTTP response for this error."""
        return web.Response(
            status=self.status,
            body=encode_json(self.document()) + b"\n",
            content_type=PROBLEM_JSON,
            headers={**_HEADERS.get(self.status, {}), **self._headers},
        )


def not_serving() -> ProblemError:
    """Return the error for a request that arrives during recovery or shutdown."""
    return ProblemError("LOADING", "this node is starting or stopping; use another node, or try again")


def internal_problem(error: Exception, method: str) -> ProblemError:
    """Report an unexpected exception, and return the error that ends its request."""
    internal_errors.report("http", error, method=method)
    return ProblemError("INTERNAL", "internal error; see the server log", definite=False)


def to_problem(reply: RaftKVError) -> ProblemError:
    """Convert a command's error reply to an HTTP API error.

    An EXECABORT error is replaced by the error that caused it, because HTTP clients do not know that their request ran
    as a transaction.
    """
    if reply.code == "EXECABORT" and reply.message.startswith(_DISCARDED):
        code, _, message = reply.message.removeprefix(_DISCARDED).partition(" ")
        return ProblemError(code, message)
    if reply.message.startswith(_INTERNAL):  # the code ERR would blame the request
        return ProblemError("INTERNAL", reply.message, definite=reply.code != UnknownOutcomeError.code)
    return ProblemError(reply.code, reply.message)
