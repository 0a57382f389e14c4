"""Enforces the ``max_length`` of the arrays in a request body before their elements are built.

msgspec checks it only afterwards, and a few megabytes of short elements decode to hundreds. Here the body is split into
``Raw`` views. An array is read as a struct with one field more than the limit, so further elements are only skipped.
"""

from __future__ import annotations

from functools import cache
from typing import Final

import msgspec
from msgspec import Raw, Struct, inspect

UNCHECKED_BYTES_MAX: Final = 32 * 1024
"""JSON of this size is cheap to decode, whatever it holds."""
_describe: Final = cache(inspect.type_info)


def check_array_limits(text: str, shape: type) -> None:
    """Raise msgspec's errors if an array in ``text`` is longer than ``shape`` allows, or if the JSON is malformed."""
    _check(text, _describe(shape), "$")


def _check(text: str | Raw | None, shape: inspect.Type, path: str) -> None:
    if text is None or len(text) <= UNCHECKED_BYTES_MAX:
        return
    match shape:
        case inspect.Metadata():
            _check(text, shape.type, path)
        case inspect.StructType():
            members = _split(text, _object_of(*(field.encode_name for field in shape.fields)))
            for member, field in zip(members, shape.fields, strict=False):
                _check(member, field.type, f"{path}.{field.encode_name}")
        case inspect.ListType(max_length=int(limit)):
            elements = _split(text, _array_of(limit + 1))
            if elements and elements[-1] is not None:
                raise msgspec.ValidationError(f"Expected `array` of length <= {limit} - at `{path}`")
            for at, element in enumerate(filter(None, elements)):
                if len(element) > UNCHECKED_BYTES_MAX:
                    _check(element, shape.item_type, f"{path}[{at}]")


def _split(text: str | Raw, parts: type[Struct]) -> tuple[Raw | None, ...]:
    try:
        return msgspec.structs.astuple(msgspec.json.decode(text, type=parts))
    except msgspec.ValidationError:  # a value of another type, at which decoding will stop
        return ()


@cache
def _object_of(*names: str) -> type[Struct]:
    return msgspec.defstruct("Members", [(name, Raw, None) for name in names])


@cache
def _array_of(length: int) -> type[Struct]:
    return msgspec.defstruct("Elements", [(f"at{at}", Raw, None) for at in range(length)], array_like=True)
