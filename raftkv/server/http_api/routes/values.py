"""Routes for strings, documents, counters and lists. Each translates a request into commands, without I/O.

The commands of a plan run as one transaction, which continues after an error. They are therefore chosen so that nothing
has changed if one of them fails, and the error can be reported as ``definite``.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from msgspec import Raw

from raftkv.commands.args import parse_int
from raftkv.commands.registry import Argv, Context, lookup
from raftkv.commands.request_memory import RequestMemory
from raftkv.errors import CommandError
from raftkv.machine.batch import VERSION
from raftkv.server.http_api import schemas
from raftkv.server.http_api.problems import ProblemError
from raftkv.server.http_api.routing import Plan, route
from raftkv.server.http_api.schemas import Deleted, Done, ReadParams, to_bytes, to_text
from raftkv.store.keyspace import Keyspace

_SCRATCH: Final = Context(Keyspace(), version=VERSION)
"""An empty scratch keyspace for validating commands."""
_CONDITIONS: Final = {None: [], "absent": [b"NX"], "present": [b"XX"]}


# ---------------------------------------------------------------- strings
@route("GET", "/kv/{key}", ReadParams)
def get_value(key: bytes) -> Plan[schemas.Value]:
    """Read a string."""
    return Plan([[b"GET", key]], lambda reply: schemas.Value(to_text(_found(reply))))


@route("POST", "/kv/{key}")
def set_value(key: bytes, body: schemas.NewValue) -> Plan[Done]:
    """Store a string, replacing any existing value."""
    command = [b"SET", key, to_bytes(body.value), *_expiry(body.ttl), *_CONDITIONS[body.only_if]]
    return Plan([command], _done_unless(f"the key is not {body.only_if}"))


@route("DELETE", "/kv/{key}")
def delete_key(key: bytes) -> Plan[Deleted]:
    """Delete a key of any type."""
    return Plan([[b"DEL", key]], Deleted)


@route("GET", "/raw/{key}", ReadParams)
def get_bytes(key: bytes) -> Plan[bytes]:
    """Read a string as raw bytes."""
    return Plan([[b"GET", key]], _found)


@route("POST", "/raw/{key}")
def set_bytes(key: bytes, query: schemas.TtlParams, body: bytes) -> Plan[Done]:
    """Store the raw request body as a string."""
    return Plan([[b"SET", key, body, *_expiry(query.ttl)]], _done)


# ---------------------------------------------------------------- documents
@route("GET", "/json/{key}")
def get_document(key: bytes, query: schemas.ReadPathParams) -> Plan[schemas.Document]:
    """Read a document, or what a path matches in it."""
    path = [] if query.path is None else [query.path.encode()]
    return Plan([[b"JSON.GET", key, *path]], lambda reply: schemas.Document(Raw(_found(reply))))


@route("POST", "/json/{key}")
def set_document(key: bytes, query: schemas.WritePathParams, body: schemas.NewDocument) -> Plan[Done]:
    """Store a document, replacing any existing value, or set the parts that a path matches."""
    command = [b"JSON.SET", key, query.path.encode(), bytes(body.value)]
    if query.path != "$":
        if body.ttl is not None:
            raise ProblemError(
                "INVALID", "a part of a document has no ttl; POST /ttl/{key} sets the ttl of the whole document"
            )
        return Plan([command], _done_unless("the path matches nothing in this document"))
    expire = [] if body.ttl is None else [[b"PEXPIRE", key, _milliseconds(body.ttl)]]
    replace = [*command, b"REPLACE", *([] if body.ttl is None else [b"PX", _milliseconds(body.ttl)])]
    return Plan(
        [[b"DEL", key], command, *expire],
        _done,
        needs_consensus="a document",
        checked_form=[replace],
        validate=partial(_validate_document, command[-1]),
    )


def _validate_document(document: bytes, memory: RequestMemory | None) -> None:
    """Dry-run JSON.SET, so that an invalid document is rejected before the old value is deleted."""
    _SCRATCH.memory = memory
    try:
        for argv in ([b"JSON.SET", b"", b"$", document], [b"DEL", b""]):
            lookup(argv).function(_SCRATCH, argv)
    except CommandError as error:
        raise ProblemError("OOM" if error.code == "OOM" else "INVALID", error.message) from None


@route("PATCH", "/json/{key}")
def merge_document(key: bytes, query: schemas.WritePathParams, body: schemas.Patch) -> Plan[Done]:
    """Merge a patch into a document, or into what a path matches."""
    command = [b"JSON.MERGE", key, query.path.encode(), bytes(body.value)]
    return Plan([command], _done_unless("the path matches nothing in this document"))


@route("DELETE", "/json/{key}")
def delete_document(key: bytes, query: schemas.WritePathParams) -> Plan[Deleted]:
    """Delete a document, or what a path matches in it."""
    return Plan([[b"JSON.DEL", key, query.path.encode()]], Deleted)


# ---------------------------------------------------------------- counters
@route("GET", "/counters/{key}", ReadParams)
def get_counter(key: bytes) -> Plan[schemas.Number]:
    """Read a counter."""

    def respond(reply: bytes | None) -> schemas.Number:
        try:
            return schemas.Number(parse_int(_found(reply)))
        except CommandError as error:
            raise ProblemError("CONFLICT", error.message) from None

    return Plan([[b"GET", key]], respond)


@route("POST", "/counters/{key}")
def increment(key: bytes, body: schemas.Increment) -> Plan[schemas.Number]:
    """Increment a counter. A new counter starts at 0."""
    add = [b"INCRBY", key, b"%d" % body.by]
    if body.ttl is None:
        return Plan([add], schemas.Number, failure="CONFLICT")
    begin = [b"SET", key, b"0", b"NX", *_expiry(body.ttl)]
    return Plan([begin, add], schemas.Number, needs_consensus="a counter's ttl", failure="CONFLICT")


# ---------------------------------------------------------------- lists
@route("GET", "/lists/{key}")
def get_list(key: bytes, query: schemas.Range) -> Plan[schemas.Values]:
    """Read a list, or a range of it. A missing list is empty."""
    return Plan([[b"LRANGE", key, b"%d" % query.start, b"%d" % query.stop]], _values)


@route("POST", "/lists/{key}")
def push(key: bytes, body: schemas.Push) -> Plan[schemas.Length]:
    """Add elements to a list."""
    return Plan([[b"LPUSH" if body.side == "left" else b"RPUSH", key, *map(to_bytes, body.values)]], schemas.Length)


@route("POST", "/pop/{key}")
def pop(key: bytes, body: schemas.Pop) -> Plan[schemas.Values]:
    """Remove and return elements from a list."""
    return Plan([[b"LPOP" if body.side == "left" else b"RPOP", key, b"%d" % body.count]], _values)


# ---------------------------------------------------------------- expiry
@route("GET", "/ttl/{key}", ReadParams)
def get_ttl(key: bytes) -> Plan[schemas.Ttl]:
    """Read a key's remaining time to live."""
    return Plan([[b"PTTL", key]], lambda ms: schemas.Ttl(None if _found(ms, missing=-2) < 0 else ms / 1000))


@route("POST", "/ttl/{key}")
def set_ttl(key: bytes, body: schemas.NewTtl) -> Plan[Done]:
    """Set the time to live of a key of any type."""
    return Plan([[b"PEXPIRE", key, _milliseconds(body.ttl)]], lambda reply: _done(_found(reply, missing=0)))


@route("DELETE", "/ttl/{key}")
def delete_ttl(key: bytes) -> Plan[Deleted]:
    """Remove a key's time to live."""
    return Plan([[b"PERSIST", key]], Deleted)


# ---------------------------------------------------------------- many keys
@route("POST", "/batch/get", ReadParams)
def get_values(body: schemas.Keys) -> Plan[schemas.Values]:
    """Read several strings atomically."""
    return Plan([[b"MGET", *map(to_bytes, body.keys)]], _values)


@route("POST", "/batch/set")
def set_values(body: schemas.Items) -> Plan[Done]:
    """Store several strings atomically."""
    return Plan([[b"SET", to_bytes(item.key), to_bytes(item.value), *_expiry(item.ttl)] for item in body.items], _done)


@route("POST", "/batch/delete")
def delete_keys(body: schemas.Keys) -> Plan[Deleted]:
    """Delete several keys of any type atomically."""
    return Plan([[b"DEL", *map(to_bytes, body.keys)]], Deleted)


@route("GET", "/keys")
def list_keys(query: schemas.Scan) -> Plan[schemas.Page]:
    """List keys, page by page."""

    def respond(reply: tuple[bytes, list[bytes]]) -> schemas.Page:
        cursor, keys = reply
        return schemas.Page([*map(to_text, keys)], None if cursor == b"0" else cursor.decode())

    return Plan(
        [[b"SCAN", query.cursor.encode(), b"MATCH", query.match.encode(), b"COUNT", b"%d" % query.count]], respond
    )


# ---------------------------------------------------------------- arguments and replies
def _milliseconds(seconds: float) -> bytes:
    return b"%d" % math.ceil(seconds * 1000)


def _expiry(seconds: float | None) -> Argv:
    return [] if seconds is None else [b"PX", _milliseconds(seconds)]


def _found(reply: Any, missing: int | None = None) -> Any:
    if reply == missing:
        raise ProblemError("NOKEY", "there is no such key")
    return reply


def _done(_reply: object) -> Done:
    return Done()


def _done_unless(why_nil: str) -> Callable[[object], Done]:
    def respond(reply: object) -> Done:
        if reply is None:
            raise ProblemError("CONFLICT", why_nil)
        return Done()

    return respond


def _values(reply: list[bytes | None] | None) -> schemas.Values:
    return schemas.Values([None if item is None else to_text(item) for item in reply or ()])
