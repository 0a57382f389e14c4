"""The range analysis never claims too much, and spares ordinary loops their guards."""

from __future__ import annotations

import math

import pytest

from raftkv.scripting import arithmetic, bytecode, engine, opcodes, ranges
from raftkv.versions import LATEST, V10
from tests.unit.scripting.other_machine import programs
from tests.unit.scripting.script_replica import Replica

CHECKER = """
checks, violations, redis = 0, 0, {call = type}
_G['(library)'] = {}
function check(value, bound)
  checks = checks + 1
  if type(value) ~= 'number' or bound < math.huge and not (math.abs(value) <= bound) then violations = violations + 1 end
end"""


class Checked(arithmetic._CatchingFunction):
    """Has, in place of the guards, a check of each bound that the analysis has found."""

    def _operand_guard(self, _version, pc, _known):
        free, words = self._registers, []
        for operand, bound in self._ranges.operands.get(pc, {}).items():
            if self._ops[pc] != opcodes.TFORLOOP:
                words += [self._global(free, b"check"), self._load(free + 1, operand)]
                words += [
                    opcodes.abx(opcodes.LOADK, free + 2, self._constant(bound)),
                    opcodes.abc(opcodes.CALL, free, 3, 1),
                ]
        return words


def violations(count: int) -> int:
    lua = engine.new_lua()
    lua.execute(CHECKER)
    for script in programs("variables", count):
        lua.execute(
            "loadstring(...)()",
            bytecode.instrument(LATEST, lua.eval("string.dump(loadstring(...))", script), Checked, lambda: None),
        )
    assert lua.eval("checks") > 1000 * count
    return lua.eval("violations")


@pytest.mark.parametrize("count", [10, pytest.param(1000, marks=pytest.mark.soak)])
def test_values_stay_within_their_bounds(count):
    assert violations(count) == 0


@pytest.mark.parametrize(
    ("name", "bug"),
    [("_join", lambda first, second: second | first), ("_COUNT_MAX", 0), ("EXACT", math.inf)],
)
def test_the_check_finds_an_unsound_analysis(monkeypatch, name, bug):
    monkeypatch.setattr(ranges, name, bug)
    assert violations(10) > 0


@pytest.mark.parametrize("head", ["", "redis.pcall('PING')", "setmetatable({}, {})"])
@pytest.mark.parametrize(
    "body", ["x = (x * 3 + i) % 1000", "x = x + i * i", "if i % 2 == 0 then x = x - i / 3 + #ARGV end"]
)
def test_a_loop_over_known_numbers_fits_the_step_limit_as_in_version_10(monkeypatch, head, body):
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=200_000))
    script = f"{head} local x = 1 for i = 1, ARGV[1] do {body} end return 1"
    old = Replica(V10)
    most = next(rounds for rounds in range(70_000, 0, -1000) if old.eval(script, rounds) == 1)
    assert Replica(LATEST).eval(script, most * 97 // 100) == 1


def test_a_function_that_is_too_hard_to_analyze_keeps_its_guards(monkeypatch):
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=5_000_000))
    variables = " ".join(f"local x{at} = 0" for at in range(50))
    shifts = " ".join(f"x{at} = x{at + 1}" for at in range(49))
    script = f"local s = string.rep('0', 1e5) {variables} for i = 1, 1000 do local n = x0 + 1 {shifts} x49 = s end"
    assert "stopped after" in str(Replica(LATEST).eval(script))
