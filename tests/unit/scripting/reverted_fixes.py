"""Takes out one of the measures that make scripts portable. As a program, it then applies a log from standard input."""

from __future__ import annotations

import sys
from contextlib import nullcontext
from unittest.mock import patch

from chaos.fuzz import replay
from raftkv.commands import geo
from raftkv.geo.geohash import FAST
from raftkv.scripting import arithmetic, engine, ranges


def _edit(file: str, old: bytes, new: bytes):
    source = engine._source
    assert source(file).count(old) == 1, f"{file}.lua has changed"
    return patch.object(
        engine, "_source", lambda name: source(name).replace(old, new) if name == file else source(name)
    )


_REVERTS = {
    "unfused remainder": patch.object(arithmetic._GeneralFunction, "_remainder", lambda _self, word, *_: [word]),
    "unfolded constants": patch.object(engine, "without_folding", lambda *_: None),
    "sign of NaN": patch.object(arithmetic._GeneralFunction, "_replace_nan", lambda *_: []),
    "bounds of variables": patch.object(ranges, "_join", lambda first, second: first | second),
    "integer arguments": _edit("version11/core", b"(number < 2 ^ 63)", b"true"),
    "integer formats": _edit("version11/standard", b"    convert_as_x86(values)", b""),
    "correct rounding": _edit("version11/math", b"core.answer(core.host.evaluate(...))", b"math[...](select(2, ...))"),
    "exact distances": patch.object(geo, "EXACT", FAST),
    "serials as keys": _edit("version11/base", b"serial and (serial - OFFSET) * SCALE or key", b"key"),
}


def without(fix: str):
    return _REVERTS[fix] if fix else nullcontext()


if __name__ == "__main__":
    with without(sys.argv[1]):
        replay.main()
