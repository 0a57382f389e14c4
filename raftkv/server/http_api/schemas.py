"""The request and response types. They validate input and serve as the schemas of the OpenAPI document."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta, Raw, Struct

IDEMPOTENCY_KEY: Final = "Idempotency-Key"
IDEMPOTENCY_KEY_PATTERN: Final = "^[!-~]{1,255}$"
REPLAYED: Final = "Idempotent-Replayed"
INDEX: Final = "Raft-Index"
_LOG_INDEX: Final = "(0|[1-9][0-9]{0,17})"
_SHARD_TOKEN: Final = f"(0|[1-9][0-9]{{0,3}}):{_LOG_INDEX}"
_TOKEN: Final = f"{_LOG_INDEX}|{_SHARD_TOKEN}(,{_SHARD_TOKEN})*"

BATCH_MAX: Final = 10_000
"""The maximum keys or elements per request. A request runs as one step that blocks all other work on the node."""
TTL_S_MAX: Final = 100 * 365 * 24 * 3600


class Strict(Struct, forbid_unknown_fields=True):
    """Base class for client input. It rejects unknown fields, so a misspelled ``ttl`` cannot create a permanent key."""


class Binary(Strict):
    """Bytes that are not UTF-8."""

    base64: Annotated[
        bytes, Meta(extra_json_schema={"pattern": "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$"})
    ]


Text: TypeAlias = str | Binary
Texts: TypeAlias = Annotated[list[Text], Meta(min_length=1, max_length=BATCH_MAX)]
Seconds: TypeAlias = Annotated[float, Meta(gt=0, le=TTL_S_MAX, description="Seconds until the key expires.")]
Int64: TypeAlias = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
Count: TypeAlias = Annotated[int, Meta(ge=1, le=BATCH_MAX)]
JsonPath: TypeAlias = Annotated[str, Meta(pattern=r"^\$", description="A JSONPath.", examples=["$.name"])]


def to_bytes(text: Text) -> bytes:
    """Return the bytes to store for a JSON string or base64 value."""
    return text.encode() if isinstance(text, str) else text.base64


def to_text(stored: bytes) -> Text:
    """Return stored bytes as a string, or as base64 if they are not UTF-8."""
    try:
        return stored.decode()
    except UnicodeDecodeError:
        return Binary(stored)


# ---------------------------------------------------------------- parameters
class NoParams(Strict):
    """The query of a route that takes no parameters."""


class QueryParams(Strict):
    """Query parameters common to all routes that use a database."""

    db: Annotated[str, Meta(description="Number or name of the database.")] = "0"


class ReadParams(QueryParams):
    """Query parameters common to read-only routes."""

    consistency: (
        Annotated[
            str,
            Meta(
                pattern=f"^(linearizable|local|bounded-(0|[1-9][0-9]{{0,8}})|at-least-({_TOKEN}))$",
                description=f"linearizable (the default), local, bounded-MILLISECONDS, or at-least-INDEX with a {INDEX}.",
            ),
        ]
        | None
    ) = None


class TtlParams(QueryParams):
    """Query parameters for a route whose raw body cannot carry a ``ttl``."""

    ttl: Seconds | None = None


class Range(ReadParams):
    """An inclusive range of list indexes. -1 is the last element."""

    start: Int64 = 0
    stop: Int64 = -1


class Scan(ReadParams):
    """Query parameters for listing keys, with the same meaning as in SCAN."""

    match: Annotated[str, Meta(description="A glob pattern.")] = "*"
    cursor: Annotated[str, Meta(pattern="^[0-9]{1,19}$", description="The cursor returned with the previous page.")] = (
        "0"
    )
    count: Count = 100


class ReadPathParams(ReadParams):
    """Query parameters for reading a document."""

    path: JsonPath | None = None


class WritePathParams(QueryParams):
    """Query parameters for modifying a document."""

    path: JsonPath = "$"


# ---------------------------------------------------------------- bodies
class WithTtl(Strict, kw_only=True):
    """Base class for request bodies with an optional time to live."""

    ttl: Seconds | None = None
    ttl_seconds: Annotated[Seconds | None, Meta(description="Volt's alias for ttl. ttl takes precedence.")] = None

    def __post_init__(self) -> None:
        self.ttl = self.ttl or self.ttl_seconds


class NewValue(WithTtl):
    """A string to store."""

    value: Text
    only_if: Literal["absent", "present"] | None = None


class NewDocument(WithTtl):
    """A JSON value to store."""

    value: Raw


class Patch(Strict):
    """A merge patch (RFC 7396): null removes a member."""

    value: Raw


class Increment(WithTtl):
    """An amount to add. The time to live applies only if the counter is new."""

    by: Int64 = 1


class NewTtl(Strict):
    """A time to live, counted from now."""

    ttl: Seconds


class Push(Strict):
    """Elements to push, in order."""

    values: Texts
    side: Literal["left", "right"] = "right"


class Pop(Strict):
    """The maximum number of elements to pop, and the end to pop them from."""

    count: Count = 1
    side: Literal["left", "right"] = "left"


class Keys(Strict):
    """A list of keys."""

    keys: Texts


class Item(WithTtl):
    """A key and the string to store in it."""

    key: Text
    value: Text


class Items(Strict):
    """A list of strings to store."""

    items: Annotated[list[Item], Meta(min_length=1, max_length=BATCH_MAX)]


# ---------------------------------------------------------------- responses
class Done(Struct, kw_only=True):
    """The operation succeeded."""

    success: bool = True


class Deleted(Done):
    """The number of items deleted."""

    deleted: int


class Value(Struct):
    """A string."""

    value: Text


class Values(Struct):
    """A list of strings, with null for each key that holds no string."""

    values: list[Text | None]


class Document(Struct):
    """The document or, if a path was given, an array of all matches."""

    value: Raw


class Number(Struct):
    """The value of a counter."""

    value: int


class Length(Struct):
    """The length of the list after the push."""

    length: int


class Ttl(Struct):
    """The remaining seconds, or null for a key that does not expire."""

    ttl: float | None


class Page(Struct):
    """A page of keys, possibly empty. The cursor is null on the last page."""

    keys: list[Text]
    cursor: str | None
