"""Loading a short document accepts exactly the texts that a client may store."""

from random import Random

from raftkv.documents import text
from raftkv.errors import CommandError

NUMBERS = (b"0", b"-", b"1.5", b".", b"+", b"1e308", b"1e309", b"e5", b"9" * 308, b"9", b"NaN", b"Infinity")
STRINGS = (b'"', b'"a"', b"\\", b"\\ud800", b"\\udc00", b"\\u00", b"\xff", b"\xed\xa0\x80", b"\xc3\xa9", b"\0", b"\n")
WORDS = (*NUMBERS, *STRINGS, b",", b":", b" ", b"\f", b"null", b"[" * 128 + b"]" * 128)


def error_of(function, written):
    try:
        function(written)
    except CommandError as error:
        return error.message
    return None


def test_checking_and_parsing_refuse_the_same_texts():
    rng = Random(1)
    for _ in range(20_000):
        inner = b"".join(rng.choices(WORDS, k=rng.randrange(4)))
        written = rng.choice((b"%b", b"[%b]", b'"%b"', b'{"%b":1}', b'{"a":%b}')) % inner
        assert error_of(text.check, written) == error_of(text.parse, written), written
