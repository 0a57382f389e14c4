"""Reads a sequence of JSON values: JSON lines, or the items of an array.

The values are decoded one at a time, so that errors have a line and a large array is never in memory as a whole.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator
from functools import lru_cache
from typing import Any, Final

from chaos.checkers.signatures import excerpt

_SPACE: Final = re.compile(r"[\s\ufeff]*+")
"""Concatenated files have several byte order marks."""
shared_int: Final = lru_cache(maxsize=2**14)(int)
"""Parses an integer. Every read of a list repeats its elements, which take a fifth of the memory as shared objects."""


def entries(text: str, *, unwrap: bool = True) -> Iterator[tuple[int, Any]]:
    """Yield each top-level value with the line on which it begins; with ``unwrap``, the items of an array instead.

    Raises ValueError, with the line, if the text is not JSON.
    """
    decode = json.JSONDecoder(object_pairs_hook=_object, parse_int=shared_int).raw_decode
    line, counted, in_array = 1, 0, False
    position = _skip(text, 0)
    while position < len(text) or in_array:
        line, counted = line + text.count("\n", counted, position), position
        if unwrap and not in_array and text[position] == "[":
            in_array, position = True, _skip(text, position + 1)
            continue
        if in_array and text.startswith("]", position):
            in_array, position = False, _skip(text, position + 1)
            continue
        try:
            value, end = decode(text, position)
            position = _skip(text, end)
            if in_array and text.startswith(",", position):
                position = _skip(text, position + 1)
            elif in_array and not text.startswith("]", position):
                raise json.JSONDecodeError("Expecting ',' or ']'", text, end)
        except json.JSONDecodeError as error:
            raise _not_json(error, line) from None
        except RecursionError:
            raise ValueError(f"line {line}: nested too deeply") from None
        except ValueError as error:
            raise ValueError(f"line {line}: {error}") from None
        yield line, value


def _skip(text: str, position: int) -> int:
    match = _SPACE.match(text, position)
    assert match is not None, "the pattern matches any text"
    return match.end()


def _not_json(error: json.JSONDecodeError, began: int) -> ValueError:
    problem = f"line {error.lineno}, column {error.colno}: not JSON ({error.msg})"
    if _skip(error.doc, error.pos) == len(error.doc):
        return ValueError(f"{problem}: the file ends too early")
    if error.lineno > began:
        return ValueError(f"{problem} in the event that begins in line {began}")
    return ValueError(f"{problem}; expected one event per line, or an array of events")


def _object(items: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(items)
    if len(fields) < len(items):
        raise ValueError(f"field {excerpt(Counter(name for name, _ in items).most_common(1)[0][0])} appears twice")
    return fields
