"""What requests and answers look like. These types check what comes, and are the schemas of the OpenAPI description."""

from __future__ import annotations

from typing import Annotated, Final, Literal, TypeAlias

from msgspec import Meta, Raw, Struct

IDEMPOTENCY_KEY: Final = "Idempotency-Key"
IDEMPOTENCY_KEY_PATTERN: Final = "^[!-~]{1,255}$"
REPLAYED: Final = "Idempotent-Replayed"
INDEX: Final = "Raft-Index"

BATCH_MAX: Final = 10_000
"""Keys or elements of one request: they are one step, in which the node does nothing else."""
TTL_S_MAX: Final = 100 * 365 * 24 * 3600


class Strict(Struct, forbid_unknown_fields=True):
    """Something that a client sends. A misspelt ``ttl`` must not make a key that lives for ever."""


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
_WHOLE: Final = Meta(multiple_of=1)
"""To JSON Schema 5.0 is an integer, and PowerShell writes a double so."""
JsonPath: TypeAlias = Annotated[str, Meta(pattern=r"^\$", description="A JSONPath.", examples=["$.name"])]


def bytes_of(text: Text) -> bytes:
    """What is stored for it."""
    return text.encode() if isinstance(text, str) else text.base64


def text_of(stored: bytes) -> Text:
    """How it is shown."""
    try:
        return stored.decode()
    except UnicodeDecodeError:
        return Binary(stored)


# ---------------------------------------------------------------- parameters
class Where(Strict):
    """Of every route."""

    db: Annotated[str, Meta(description="Number or name of the database.")] = "0"


class Reading(Where):
    """Of every route that only reads."""

    consistency: Annotated[str, Meta(
        pattern="^(linearizable|local|bounded-(0|[1-9][0-9]{0,8})|at-least-(0|[1-9][0-9]{0,17}))$",
        description=f"linearizable (the default), local, bounded-MILLISECONDS, or at-least-INDEX with a {INDEX}.",
    )] | None = None  # fmt: skip


class Expiring(Where):
    """Where the body has no place for it."""

    ttl: Seconds | None = None


class Range(Reading):
    """Both ends are included; -1 is the last element."""

    start: Int64 = 0
    stop: Int64 = -1


class Scan(Reading):
    """As SCAN has them."""

    match: Annotated[str, Meta(description="A glob pattern.")] = "*"
    cursor: Annotated[str, Meta(pattern="^[0-9]{1,19}$", description="Of the page before.")] = "0"
    count: Count = 100


class ReadingPath(Reading):
    """Of a document."""

    path: JsonPath | None = None


class WritingPath(Where):
    """Of a document."""

    path: JsonPath = "$"


# ---------------------------------------------------------------- bodies
class Mortal(Strict, kw_only=True):
    """Something that may expire."""

    ttl: Seconds | None = None
    ttl_seconds: Annotated[Seconds | None, Meta(description="Volt's name for ttl, which wins over it.")] = None

    def __post_init__(self) -> None:
        self.ttl = self.ttl or self.ttl_seconds


class NewValue(Mortal):
    """A string."""

    value: Text
    only_if: Literal["absent", "present"] | None = None


class NewDocument(Mortal):
    """Any JSON."""

    value: Raw


class Patch(Strict):
    """A merge patch (RFC 7396): null removes a member."""

    value: Raw


class Increment(Mortal):
    """The time to live counts only where the counter is new."""

    by: Int64 | Annotated[float, _WHOLE, Meta(gt=-(2**53), lt=2**53)] = 1


class NewTtl(Strict):
    """From now on."""

    ttl: Seconds


class Push(Strict):
    """Elements, which are added one after the other."""

    values: Texts
    side: Literal["left", "right"] = "right"


class Pop(Strict):
    """How many elements at most, and from which end."""

    count: Count | Annotated[float, _WHOLE, Meta(ge=1, le=BATCH_MAX)] = 1
    side: Literal["left", "right"] = "left"


class Keys(Strict):
    """Many keys."""

    keys: Texts


class Item(Mortal):
    """A key and its string."""

    key: Text
    value: Text


class Items(Strict):
    """Many strings."""

    items: Annotated[list[Item], Meta(min_length=1, max_length=BATCH_MAX)]


# ---------------------------------------------------------------- answers
class Done(Struct, kw_only=True):
    """It was done."""

    success: bool = True


class Deleted(Done):
    """How many there were."""

    deleted: int


class Value(Struct):
    """A string."""

    value: Text


class Values(Struct):
    """Strings; null for a key that holds none."""

    values: list[Text | None]


class Document(Struct):
    """The document; with a path, an array of all that it matches."""

    value: Raw


class Number(Struct):
    """What a counter stands at."""

    value: int


class Length(Struct):
    """Of the list, afterwards."""

    length: int


class Ttl(Struct):
    """Seconds that are left; null for a key that does not expire."""

    ttl: float | None


class Page(Struct):
    """Some keys, or none. The cursor of the last page is null."""

    keys: list[Text]
    cursor: str | None
