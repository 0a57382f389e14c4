"""Scripts used the arithmetic of the processor and its C library. Numerals and some removals were not charged."""

from __future__ import annotations

from raftkv.commands import geo
from raftkv.commands.registry import Context
from raftkv.geo.geohash import FAST, Sphere
from raftkv.legacy import replaces
from raftkv.scripting import arithmetic, bytecode


@replaces(arithmetic.instrument)
def _instrument(version: int, dump: bytes, _is_nested: bool) -> bytes | None:
    return bytecode.instrument(version, dump, bytecode._Function)


@replaces(bytecode._removal_if_nil)
def _removal_if_nil(_version: int, *_operands: object) -> list[int]:
    return []


@replaces(geo._sphere)
def _sphere(_ctx: Context) -> Sphere:
    return FAST
