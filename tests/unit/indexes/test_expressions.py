"""The expression language: Redis' results, the calendar, limits and fuzzing."""

from __future__ import annotations

import calendar
import math
from datetime import UTC, datetime
from random import Random

import pytest

from raftkv.errors import CommandError
from raftkv.indexes.expressions import dates
from raftkv.indexes.expressions.functions import FUNCTIONS
from raftkv.indexes.expressions.parser import DEPTH_MAX, parse_expression
from raftkv.indexes.expressions.values import format_number
from raftkv.work import JSON_COMMAND, WorkBudget
from tests.repetition import soak_after

ROW = {b"t": b"Hello World", b"n": 1.0, b"g": b"1,2", b"x": b"07", b"null": None}
DIRECTIVES = (
    "%a %A %b %B %c|%C %d %D %e %F %g %G %h %H %I %j %k %l %m %M %p %P %r %R %S %T %u %U %V %w %W %x %X %y %Y %-d"
)

CONFIRMED = {
    "1+2*3": b"7",
    "-2^2": b"4",
    "2*3%4": b"2",
    "-7%3": b"-1",
    "@n%0": b"nan",
    "1/3": b"0.333333333333",
    "1e20": b"1e+20",
    "2^0.5": b"1.41421356237",
    "!1==2": b"1",
    "!0+1": b"0",
    "!0&&0": b"0",
    "3>2>1": b"0",
    '!""': b"1",
    '!"0"': b"0",
    "NULL": None,
    "NULL<1": b"1",
    "exists(@no)": b"0",
    "!exists(@t)": b"0",
    "1||@no": b"1",
    "@x+1": b"8",
    "@x==7": b"1",
    '@x=="7"': b"0",
    '@n=="1.0"': b"1",
    "@t==1": b"0",
    "@t!=1": b"1",
    '"a"<"B"': b"0",
    r"'a\'b'": b"a'b",
    r'"a\nb"': rb"a\nb",
    "UPPER(@t)": b"HELLO WORLD",
    "upper(1)": None,
    "substr(@t,1,3)": b"ell",
    "substr(@t,-3,-1)": b"rl",
    "substr(@t,20,2)": b"",
    'format("%s-%s%%%s",@t,1.5,NULL)': b"Hello World-1.5%(null)",
    'split("a, b,,c ")': [b"a", b"b", b"c"],
    'split("a;b c","; ")': [b"a", b"b", b"c"],
    'split("xaxb","b","x")': [b"a"],
    'startswith(@t,"he")': b"0",
    'contains("aaa","aa")': b"2",
    'contains(@t,"")': b"12",
    "strlen(@t)": b"11",
    'to_number("1.5")': b"1.5",
    "to_str(NULL)": b"",
    "log(10)": b"2.30258509299",
    "log(0)": b"-inf",
    "log2(8)": b"3",
    "exp(1)": b"2.71828182846",
    "exp(1000)": b"inf",
    "sqrt(2)": b"1.41421356237",
    "ceil(-0.5)": b"0",
    "floor(-1.2)": b"-2",
    'floor("a")': b"nan",
    "timefmt(-1)": b"1969-12-31T23:59:59Z",
    'timefmt(1,"%s %z %Z %% %q")': b"1 +0000 GMT % %q",
    'timefmt("a")': None,
    'parsetime("2023-11-14 22:13:20","%F %T")': b"1700000000",
    'parsetime("2023","%Y")': b"1672444800",
    'parsetime("14 Nov 2023 +0100 x","%d %b %Y %z")': b"1699920000",
    'parsetime("x","%Y")': None,
    "minute(1700000000.5)": b"1699999980",
    "hour(1700000000)": b"1699999200",
    "day(1700000000)": b"1699920000",
    "month(1700000000)": b"1698796800",
    "dayofweek(1700000000)": b"2",
    "dayofmonth(1700000000)": b"14",
    "dayofyear(1700000000)": b"317",
    "monthofyear(1700000000)": b"10",
    "year(1e15)": b"31690708",
    "day(-1)": None,
    'geodistance(@g,"2 3")': b"157221.9",
    "geodistance(@g,2,3)": b"157221.9",
    "geodistance(1,2,2,3)": b"157221.9",
}
"""The results of Redis Stack 7.4 (tests/differential/test_aggregation.py)."""

IN_REDIS_8 = {
    "8/2*2": b"8",
    "2*3^2": b"18",
    "2^3^2": b"512",
    "1||0&&0": b"1",
    "@n-1-2": b"-2",
    "7.5%2": b"1.5",
    "1/0": b"inf",
    "case(exists(@no), @no, 5)": b"5",
    "exists(@null)": b"0",
    'lower("ÀB")': "àb".encode(),
}


def evaluate(text):
    value = parse_expression(text.encode()).evaluate(ROW, WorkBudget(JSON_COMMAND, None))
    return format_number(value) if isinstance(value, float) else value


def test_results():
    expected = CONFIRMED | IN_REDIS_8
    assert {text: evaluate(text) for text in expected} == expected


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("1 2", "Syntax error at offset 2 near '2'"),
        ("(1", "Syntax error at offset 2 near '1'"),
        ("", "Syntax error at offset 0"),
        ("'open", "Syntax error at offset 0"),
        ("null", "Unknown symbol 'null'"),
        ("foo(1)", "Unknown function name 'foo'"),
        ("upper(1,2)", "Function 'upper' expects 1 arguments, but got 2"),
        ("@no==1", "consider using EXISTS if applicable for no"),
        ("@t+1", "Could not convert value to a number"),
        ("@t<1", "Error converting string 'Hello World' to number"),
        ('format("%d",1)', "Unknown format specifier passed"),
        ('format("%s")', "Not enough arguments for format"),
        ('geodistance("a","b")', "Invalid geo string"),
        pytest.param("1" + "+1" * 40_000, "at most 65536 bytes", id="long"),
        *(pytest.param(nest * 1000 + "1", "nests at most", id=nest) for nest in ("(", "!", "-", "2^", "abs(")),
        pytest.param("+".join(["1^1"] * 10_000), "more than 300000000 steps", id="costly"),
    ],
)
def test_errors(text, message):
    with pytest.raises(CommandError) as raised:
        evaluate(text)
    assert message in f"{raised.value.code} {raised.value.message}"


def test_long_chains_do_not_nest():
    assert evaluate("||".join(f"@n=={number}" for number in range(3000, 0, -1))) == b"1"
    assert evaluate("abs(" * DEPTH_MAX + "1" + ")" * DEPTH_MAX) == b"1"


def test_times_agree_with_the_c_library():
    rng = Random(1)
    near_new_year = [calendar.timegm((year, 1, 1, 0, 0, 0)) + rng.randint(-5, 5) * 86400 for year in range(1971, 2110)]
    for seconds in [*near_new_year, 951782400, *(rng.randrange(2**33) for _ in range(300))]:
        expected = datetime.fromtimestamp(seconds, UTC).strftime(DIRECTIVES)
        assert dates.format_time(seconds, DIRECTIVES.encode()).decode() == expected
        for pattern in (b"%c", b"%Y %j %r", b"%s"):
            assert dates.parse_time(dates.format_time(seconds, pattern), pattern) == seconds


def test_logarithms_agree_with_the_c_library():
    rng = Random(1)
    for name, reference in ("log", math.log), ("log2", math.log2), ("exp", math.exp):
        for number in (rng.uniform(0, 700) for _ in range(30)):
            found = parse_expression(f"{name}({number})".encode()).evaluate({}, WorkBudget(JSON_COMMAND, None))
            assert found == pytest.approx(reference(number), rel=1e-15)


LEAVES = [
    "0",
    "1",
    "-1",
    "2.5",
    "1e308",
    "5e-324",
    "inf",
    "-inf",
    "0/0",
    "NULL",
    "@t",
    "@n",
    "@g",
    "@x",
    "@no",
    "@null",
    "''",
    "'%s'",
    "'%c%'",
    "'%Y%j'",
    "','",
    "'9999'",
    "split('1,a')",
]
OPERATORS = ["+", "-", "*", "/", "%", "^", "==", "!=", "<", ">=", "&&", "||"]


def random_expression(rng, depth):
    if not depth or rng.random() < 0.2:
        return rng.choice(LEAVES)
    parts = [random_expression(rng, depth - 1) for _ in range(rng.choice([1, 1, 2, 2, 3, 4]))]
    if rng.random() < 0.6:
        return f"{rng.choice([*FUNCTIONS, b'case', b'exists']).decode()}({','.join(parts)})"
    return f"{rng.choice(['', '!', '-'])}({rng.choice(OPERATORS).join(parts)})"


@pytest.mark.parametrize("seed", soak_after(1, range(100)))
def test_any_input_gives_a_value_or_a_command_error(seed):
    rng, evaluated = Random(seed), 0
    for _ in range(5000):
        text = bytearray(random_expression(rng, rng.randint(1, 3)).encode())
        if rng.random() < 0.3:
            at = rng.randrange(len(text))
            text[at : at + rng.randint(0, 2)] = rng.randbytes(rng.randint(0, 2))
        try:
            value = parse_expression(bytes(text)).evaluate(ROW, WorkBudget(JSON_COMMAND, None))
        except CommandError:
            continue
        assert value is None or type(value) in (float, bytes, list), text
        evaluated += 1
    assert evaluated > 500
