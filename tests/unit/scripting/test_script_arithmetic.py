"""Scripts compute the same on every machine, and what Lua computes on x86-64 wherever that is well defined."""

from __future__ import annotations

import math
import platform
import re
import subprocess
import sys
from fractions import Fraction
from random import Random

import pytest

from raftkv.errors import ApplyFailedError
from raftkv.scripting import arithmetic, c_library, engine, native
from raftkv.scripting.values import to_integer
from raftkv.versions import LATEST, V3, V4, V6, V10
from tests.unit.scripting.arithmetic_programs import KINDS
from tests.unit.scripting.other_machine import SLOW_KINDS, WITHOUT_FMA, kinds_that_differ, programs
from tests.unit.scripting.script_replica import Replica


def value_of(expression: str, head: str = "") -> bytes:
    return Replica(LATEST).eval(f"{head} local function v(x) return x end return tostring({expression})")


def loosely(result: bytes) -> bytes:
    """Leave out the sign of NaN, and the name of a function that the script did not name."""
    return re.sub(rb" to '.*?'", b"", result.replace(b"-nan", b"nan"))


if platform.machine() == "x86_64":  # where cluster version 10 is the reference

    @pytest.mark.parametrize("kind", sorted(KINDS.keys() - SLOW_KINDS))
    def test_results_and_errors_are_those_of_plain_lua(kind):
        old, new = Replica(V10), Replica(LATEST)
        for script in programs(kind, 12):
            assert list(map(loosely, new.eval(script))) == list(map(loosely, old.eval(script)))

    def test_errors_that_are_not_caught_are_those_of_plain_lua():
        old, new, rng = Replica(V10), Replica(LATEST), Random(1)
        for _ in range(300):
            script = f"local function v(x) return x end local list = v return tostring({KINDS['wrong types'](rng)})"
            assert str(new.eval(script)).replace("-nan", "nan") == str(old.eval(script)).replace("-nan", "nan")


@pytest.mark.extended
def test_a_processor_without_fma_and_a_node_without_c_agree():
    scripts = {kind: programs(kind, 4) for kind in KINDS}
    assert not kinds_that_differ(scripts, LATEST, sys.executable, WITHOUT_FMA | {"RAFTKV_FAST_PATH": "python"})


@pytest.mark.parametrize("head", ["", "pcall(type, 1)", "setmetatable({}, {})"])
@pytest.mark.parametrize(
    ("expression", "expected"),
    [
        ("v(0) / v(0)", b"-nan"),
        ("-(v(0) / 0)", b"nan"),
        ("v(math.huge) - v(math.huge)", b"-nan"),
        ("v(5) % 0", b"-nan"),
        ("math.sqrt(-1)", b"-nan"),
        ("math.log(-1)", b"nan"),
        ("(-8) ^ 0.5", b"-nan"),
        ("1234567890123456789 % 10", b"0"),
        ("v(1e308) % 1e-10", b"-inf"),
        ("v(-7) % 3 .. v('7') % v(-3) .. 7.5 % 2", b"2-21.5"),
        ("2 ^ 3 ^ 2 .. ' ' .. -2 ^ 2 .. ' ' .. 2 ^ -1 .. ' ' .. 3 ^ (1 + 2) % 5", b"512 -4 0.5 2"),
        ("v(10) ^ 22 == 1e22 and v(10) ^ -5 == 1e-5 and v(-3) ^ 33 == -5559060566555523", b"true"),
        ("1 / math.sin(v(-1) * 0)", b"-inf"),
        ("5 % 3 .. '% 2 ^ %' .. [==[ ]] 1 % 1]==] --[[ ' ]] .. 4 % --  \"\n 3", b"2% 2 ^ % ]] 1 % 11"),
        ("string.format('%x %#o %u', -1, -8, -2)", b"ffffffffffffffff 01777777777777777777770 18446744073709551614"),
        ("string.format('%d', 2 ^ 63)", b"-9223372036854775808"),
        ("string.sub('hello', 2, math.huge)", b""),
        *[(f"select(2, pcall(math.{name})):match('#%d')", b"#2") for name in ("atan2", "fmod", "ldexp", "pow")],
    ],
)
def test_results_that_c_leaves_open(expression, expected, head):
    assert value_of(expression, head) == expected


@pytest.mark.parametrize(
    "way", ["setmetatable", "_G['set' .. 'metatable']", "loadstring('return setmeta' .. 'table')()"]
)
def test_each_operator_calls_only_its_own_metamethod(way):
    head = f"""local calls, meta = {{}}, {{}}
        for _, name in ipairs({{'add', 'sub', 'mul', 'div', 'mod', 'pow', 'unm'}}) do
          meta['__' .. name] = function(left) calls[#calls + 1] = name return left end
        end
        local t = {way}({{}}, meta)
        local result = -((((t + 1) - t) * 2 / t % 3) ^ 2) % (7 % 4)"""
    assert value_of("table.concat(calls, ' ')", head) == b"add sub mul div mod pow unm mod"


def test_loaded_code_calls_the_metamethods_of_its_arguments():
    head = "local t = setmetatable({}, {__mod = function() return 'called' end})"
    assert value_of("loadstring('return ... % 5')(t)", head) == b"called"


def test_a_function_with_more_constants_than_an_operand_can_name():
    head = "local pad = {" + ", ".join(f"{number}.5" for number in range(300)) + "}"
    assert value_of("v('17') % 5 + 2 ^ 0.5 * 0 + 9 % 7 + v(0.75) % v(0.5)", head) == b"4.25"


@pytest.mark.parametrize("constants", [0, 300])
@pytest.mark.parametrize(
    "body",
    [
        "local r = ARGV[1] % 10 local size = 1024 ^ 2 local function f() return size end return r + f()",
        "local size = 1024 ^ 2 return ARGV[2] % 2",
        "local size, o = 1024 ^ 2, setmetatable({}, {__pow = function(_, b) return type(b) end}) return (o) ^ '10'",
        "local a = 5 return {(a > 1 and 7 or 8) % (a < 1 and 3 or 4), 3 ^ (a and 2 or 1) ^ (3 % 2), (a) % 3}",
    ],
)
def test_a_script_with_constant_operands_behaves_as_before(body, constants):
    script = "local pad = {" + ", ".join(f"'{number}'" for number in range(constants)) + "} " + body
    old, new = (str(Replica(version).eval(script, 17, "text")) for version in (V10, LATEST))
    assert new == old


def test_the_compiler_keeps_only_exact_powers():
    lua = engine.new_lua()

    def is_rewritten(code):
        return arithmetic.without_folding(code, lua.eval("string.dump(loadstring(...))", code)) is not None

    assert not is_rewritten(b"local a, b = ... return a % 2 ^ 32, (a + b) % 10, 10^3 ^ a, '5 % 3' -- 2 ^ 0.5")
    assert all(
        map(is_rewritten, [b"return 5 % 3", b"return 10 ^ 23", b"return 2 ^ 3 ^ 0.5", b"return (nil or 5) % -3"])
    )


def test_powers_are_rounded_correctly():
    rng = Random(1)
    for _ in range(500):
        base, exponent = rng.uniform(-9, 9), rng.randrange(-40, 40)
        assert c_library.evaluate(b"pow", base, exponent) == float(Fraction(base) ** exponent)
    assert c_library.evaluate(b"exp", -745) == math.ulp(0)


def test_a_script_cannot_catch_a_fault_of_the_math_library(monkeypatch):
    def fail(_name):
        raise MemoryError

    monkeypatch.setattr(c_library, "_function", fail)
    with pytest.raises(ApplyFailedError, match="MemoryError"):
        Replica(LATEST).eval("return pcall(math.exp, 1)")


def test_the_integer_that_lupa_makes_of_2_to_the_63_on_arm_is_out_of_range():
    assert to_integer(2**63 - 1) == to_integer(2.0**63) == -(2**63)


@pytest.mark.parametrize("version", [*([V3] if native.EXTENSION else []), V4, V6, V10, LATEST])
@pytest.mark.parametrize("bounds", ["-2^31, 0", "0, 2^31 - 1", "-2^31, 2^31 - 1", "2^31"])
def test_unpacking_more_values_than_an_int_counts_is_an_error(version, bounds):
    assert "too many results to unpack" in str(Replica(version).eval(f"return {{unpack({{}}, {bounds})}}"))


@pytest.mark.extended
@pytest.mark.parametrize("name", ["de_DE.ISO-8859-1", "tr_TR.UTF-8"])
def test_the_locale_changes_nothing(name, tmp_path):
    source, _, encoding = name.partition(".")
    subprocess.run(["localedef", "-i", source, "-f", encoding, tmp_path / name], check=True)
    code = r"""import locale
from raftkv.versions import LATEST
from tests.unit.scripting.script_replica import Replica
locale.setlocale(locale.LC_ALL, '')
print(Replica(LATEST).eval(r"return {('i\233'):upper(), ('\233'):find('%a') or 0, 'a' < 'B' or 0, 1 / 2 .. ''}"))"""
    output = subprocess.check_output([sys.executable, "-c", code], env={"LOCPATH": tmp_path, "LC_ALL": name})
    assert output == b"[b'I\\xe9', 0, 0, b'0.5']\n"
