"""Scripts used the arithmetic of the processor and its C library. Numerals and some removals were not charged,
no watchdog timed a script, and its code could have any size.
"""

from __future__ import annotations

from collections.abc import Callable

from raftkv.commands import geo
from raftkv.commands.registry import Context
from raftkv.commands.scripts import function_index
from raftkv.geo.geohash import FAST, Sphere
from raftkv.legacy import replaces
from raftkv.scripting import arithmetic, bytecode, engine
from raftkv.versions import V3


@replaces(arithmetic.instrument)
def _instrument(version: int, check_time: Callable[[], None], dump: bytes, _is_nested: bool) -> bytes | None:
    return bytecode.instrument(version, dump, bytecode._Function, check_time)


@replaces(bytecode._removal_if_nil)
def _removal_if_nil(_version: int, *_operands: object) -> list[int]:
    return []


@replaces(geo._sphere)
def _sphere(_ctx: Context) -> Sphere:
    return FAST


@replaces(function_index._earlier_interpreters)
def _earlier_interpreters(_version: int) -> tuple[int, ...]:
    return (V3,)


@replaces(engine._obeys_watchdog)
def _obeys_watchdog(_version: int) -> bool:
    return False


@replaces(engine._check_size)
def _check_size(_version: int, _code: bytes) -> None:
    pass
