"""Converts Python values to command arguments, and replies to the values that client methods return."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final, TypeAlias

from raftkv.errors import CommandError, RaftKVError

Word: TypeAlias = "bytes | str | int | float | bytearray | memoryview"
"""A command argument. Text is sent as UTF-8, and numbers as Python prints them."""
Words: TypeAlias = "Word | Iterable[Word]"
"""One argument, or several in a list, tuple or set, as redis-py accepts them."""
Duration: TypeAlias = "int | timedelta"
"""A relative time."""
Timestamp: TypeAlias = "int | datetime"
"""An absolute time: a number since the epoch, or a datetime."""
Shape: TypeAlias = Callable[[Any], Any]
"""A function that converts a reply to a method's return value."""
_EPOCH: Final = datetime.fromtimestamp(0, UTC)
_MILLISECOND: Final = timedelta(milliseconds=1)


def to_bytes(word: Word) -> bytes:
    """Encode one argument. Raises CommandError for a type with no obvious encoding (None, bool, containers)."""
    if isinstance(word, bytes):
        return word
    if isinstance(word, str):
        return word.encode()
    if isinstance(word, (int, float)) and not isinstance(word, bool):
        return repr(word).encode()
    if isinstance(word, bytearray | memoryview):
        return bytes(word)
    raise CommandError(f"{word!r} is not bytes, a string or a number: convert it first")


def flatten(words: Iterable[Words]) -> list[Word]:
    """Flatten arguments that may be given singly or in collections."""
    found: list[Word] = []
    for word in words:
        if isinstance(word, bytes | str | int | float | bytearray | memoryview):
            found.append(word)
        else:
            found.extend(word)
    return found


def split_name(words: Sequence[Word]) -> list[Word]:
    """Split a command's first word at spaces, because redis-py joins a command and its subcommand."""
    return [*to_bytes(words[0]).split(), *words[1:]] if words else []


def with_count(keys: Sequence[Words]) -> list[Word]:
    """Return the keys prefixed by their count. Also accepts redis-py's form, which has the count: ``2, ["a", "b"]``."""
    if len(keys) == 2 and isinstance(keys[0], int) and isinstance(keys[1], list | tuple) and len(keys[1]) == keys[0]:
        keys = keys[1]
    names = flatten(keys)
    return [len(names), *names]


def in_seconds(span: Duration) -> int:
    """Convert a duration to seconds, for EX."""
    return int(span.total_seconds()) if isinstance(span, timedelta) else span


def in_millis(span: Duration) -> int:
    """Convert a duration to milliseconds, for PX."""
    return int(span / _MILLISECOND) if isinstance(span, timedelta) else span


def at_second(moment: Timestamp) -> int:
    """Convert a time to seconds since the epoch, for EXAT."""
    return int(moment.timestamp()) if isinstance(moment, datetime) else moment


def at_millisecond(moment: Timestamp) -> int:
    """Convert a time to milliseconds since the epoch, for PXAT. A float would be off by one for some times."""
    return (moment.astimezone(UTC) - _EPOCH) // _MILLISECOND if isinstance(moment, datetime) else moment


def flatten_items(items: Mapping[Any, Word]) -> list[Word]:
    """Flatten a mapping into alternating keys and values."""
    return [word for item in items.items() for word in item]


def to_argv(words: Iterable[Word]) -> list[bytes]:
    """Encode a whole command. Raises CommandError if it is empty or an argument cannot be encoded."""
    argv = [word.encode() if type(word) is str else to_bytes(word) for word in words]
    if not argv:
        raise CommandError("a command needs a name")
    return argv


def decoded(reply: Any) -> Any:
    """Decode all bytes in a reply as UTF-8, recursively. Raises UnicodeDecodeError for invalid UTF-8."""
    if isinstance(reply, bytes):
        return reply.decode()
    if isinstance(reply, list):
        return [decoded(item) for item in reply]
    if isinstance(reply, dict):
        return {decoded(key): decoded(value) for key, value in reply.items()}
    return reply


def convert_reply(reply: Any, shape: Shape | None, *, decode: bool) -> Any:
    """Optionally decode ``reply``, then convert it with ``shape``. Errors are returned unchanged."""
    if isinstance(reply, RaftKVError):
        return reply
    if decode and shape is not undecoded:
        reply = decoded(reply)
    return shape(reply) if shape is not None else reply


# -------------------------------------------------------------------- reply converters
def undecoded(reply: Any) -> Any:
    """Return a binary reply unchanged. :func:`convert_reply` does not decode it, even with ``decode_responses``."""
    return reply


def is_ok(reply: Any) -> bool:
    """Return whether a command succeeded. SET with NX or XX replies null when it did nothing."""
    return reply is not None


def bools(reply: list[Any]) -> list[bool]:
    """Convert a list of integers to booleans."""
    return [bool(item) for item in reply]


def text(reply: Any) -> str:
    """Convert a reply to ``str`` regardless of ``decode_responses``, for names and reports."""
    return reply.decode("utf-8", "replace") if isinstance(reply, bytes) else str(reply)


def to_datetime(reply: int) -> datetime:
    """Convert milliseconds since the epoch to a datetime in UTC."""
    return _EPOCH + reply * _MILLISECOND


def named(reply: Mapping[Any, Any]) -> dict[str, Any]:
    """Convert the names of a map to ``str``, and leave its values as they are."""
    return {text(name): value for name, value in reply.items()}


def pairs(reply: list[Any]) -> list[tuple[Any, Any]]:
    """Convert a list of two-element lists to a list of tuples."""
    return [(first, second) for first, second in reply]


def pair(reply: Any) -> tuple[Any, Any] | None:
    """Convert a two-element list to a tuple, and null or an empty list to None."""
    return (reply[0], reply[1]) if reply else None


def popped_scores(reply: Any) -> tuple[Any, list[tuple[Any, float]]] | None:
    """Convert a ZMPOP reply to the key and its (member, score) pairs."""
    return None if reply is None else (reply[0], pairs(reply[1]))


def number(reply: Any) -> float | None:
    """Convert a double or a numeric string to a float, and null to None."""
    return None if reply is None else float(reply)


def coordinates(reply: list[Any]) -> list[tuple[float, float] | None]:
    """Convert a GEOPOS reply to (longitude, latitude) pairs, with None for missing members."""
    return [None if item is None else (float(item[0]), float(item[1])) for item in reply]


def cursor(reply: list[Any]) -> tuple[int, list[Any]]:
    """Convert a SCAN or SSCAN reply to the next cursor and the items."""
    return int(reply[0]), reply[1]


def cursor_of_fields(reply: list[Any]) -> tuple[int, dict[Any, Any]]:
    """Convert an HSCAN reply to the next cursor and a dict of fields."""
    flat = reply[1]
    return int(reply[0]), dict(zip(flat[::2], flat[1::2], strict=True))


def cursor_of_scores(reply: list[Any]) -> tuple[int, list[tuple[Any, float]]]:
    """Convert a ZSCAN reply to the next cursor and (member, score) pairs."""
    flat = reply[1]
    return int(reply[0]), [(member, float(score)) for member, score in zip(flat[::2], flat[1::2], strict=True)]


def readable(value: Any) -> Any:
    """Convert all bytes in a reply to ``str``, replacing invalid UTF-8."""
    if isinstance(value, bytes):
        return text(value)
    if isinstance(value, dict):
        return {text(key): readable(item) for key, item in value.items()}
    return [readable(item) for item in value] if isinstance(value, list) else value


def report(reply: Any) -> dict[str, Any]:
    """Convert a map or a flat field/value list to a dict, with all bytes decoded."""
    if isinstance(reply, list):
        reply = dict(zip(reply[::2], reply[1::2], strict=True))
    return {text(key): readable(value) for key, value in reply.items()}


def reports(reply: list[Any]) -> list[dict[str, Any]]:
    """Convert each item of a list with :func:`report`."""
    return [report(item) for item in reply]


def info(reply: Any) -> dict[str, str]:
    """Parse INFO's ``name:value`` lines into a dict."""
    lines = (line.partition(":") for line in text(reply).splitlines() if line and not line.startswith("#"))
    return {name: value for name, _, value in lines}
