"""Measures how this machine computes, where scripts below cluster version 11 depend on that.

The fingerprint consists of results, not of names or versions, so an upgrade that changes no result does not change it.
It is a sample: unequal fingerprints prove a difference, but equal ones do not rule out a rare one.
"""

from __future__ import annotations

from functools import cache
from typing import Final, NamedTuple

from xxhash import xxh32_hexdigest

from raftkv.scripting.engine import new_lua

_OPERATORS: Final = """
local zero, large = 0, 2 ^ 63
return table.concat({
  string.format('%.17g %.17g', 1798000000123 % (1000 / 3), 1234567890123456789 % 10),
  tostring(zero / zero),
  string.format('%x %d %d', -1, large, zero / zero),
  string.sub('hello', 2, math.huge),
}, ' ')"""
_LIBRARY: Final = """
local sums, frexp, fmod = {}, math.frexp, math.fmod
for name in ('sin cos tan asin acos atan sinh cosh tanh exp log log10 pow atan2'):gmatch('%S+') do
  local compute, sum = math[name], 0
  local second = (name == 'pow' or name == 'atan2') and 2.5 or nil
  for i = 1, 2000 do sum = sum + fmod(frexp(compute(i / 2000.1, second)) * 2 ^ 53, 2 ^ 20) * i end
  sums[#sums + 1] = string.format('%.0f', sum)
end
return table.concat(sums, ' ')"""
"""Sums the low bits of each function's results, which is exact."""
X86_OPERATORS: Final = "6485d92f"
""":attr:`Fingerprint.operators` on Linux for x86-64."""


class Fingerprint(NamedTuple):
    """Two hashes, whose text form is in data directories and handshakes. Changing a probe would change every machine's."""

    operators: str
    """Of ``%``, conversions to integers and the sign of NaN. These differ between processor architectures."""
    library: str
    """Of ``^`` and the ``math`` library. These can differ between releases of the C library, and with FMA instructions."""

    def __str__(self) -> str:
        return f"{self.operators}-{self.library}"


@cache
def fingerprint() -> Fingerprint:
    """Return this machine's fingerprint."""
    lua = new_lua()
    return Fingerprint(xxh32_hexdigest(lua.execute(_OPERATORS)), xxh32_hexdigest(lua.execute(_LIBRARY)))
