"""The fast parser gives exactly the values and errors of the standard one, with which older logs were applied."""

from random import Random

from raftkv.documents import text
from raftkv.errors import CommandError

NUMBERS = (b"0", b"-", b"1.5", b".", b"+", b"1e308", b"1e309", b"e5", b"9" * 308, b"9", b"NaN", b"Infinity", b"E-400")
STRINGS = (b'"', b'"a"', b"\\", b"\\ud800", b"\\udc00", b"\\u00", b"\xff", b"\xed\xa0\x80", b"\xc3\xa9", b"\0", b"\n")
WORDS = (*NUMBERS, *STRINGS, b",", b":", b" ", b"\f", b"null", b"[" * 128 + b"]" * 128)


def outcome_of(written):
    try:
        return repr(text.parse(written))
    except CommandError as error:
        return error.message


def refuse(_written):
    raise ValueError


def test_both_parsers_agree(monkeypatch):
    rng = Random(1)
    frames = (b"%b", b"[%b]", b'"%b"', b'{"%b":1}', b'{"a":%b}', b'{"a":%b,"b":1,"\\u0061":2}')
    parts = [b"".join(rng.choices(WORDS, k=rng.randrange(4))) for _ in range(20_000)]
    parts += [bytes(rng.choices(b"00123456789" * 2 + b"..-eE+", k=rng.randrange(24))) for _ in range(20_000)]
    texts = [rng.choice(frames) % part for part in parts]
    texts += [
        frame % (prefix + bytes([byte]))
        for frame in frames
        for prefix in (b"", b"\\", b"1", b"-")
        for byte in range(256)
    ]
    found = [*map(outcome_of, texts)]
    monkeypatch.setattr(text, "_with_small_numbers", refuse)
    monkeypatch.setattr(text, "_with_short_integers", refuse)
    for written, outcome in zip(texts, found, strict=True):
        assert outcome == outcome_of(written), written
