"""Passwords as they are kept: ``scrypt:<cost>:<salt>:<hash>``, or 64 hex digits of SHA-256 as in Redis.

What people choose can be guessed, so it gets scrypt. A token of ACL GENPASS cannot, and gets SHA-256, which costs a
login nothing.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Iterable, Sequence
from typing import Final

COST: Final = 15
"""log2 of scrypt's N, with r = 8 and p = 1: 32 MiB and a tenth of a second."""
SALT_BYTES: Final = 16
_HEX: Final = re.compile(rb"[0-9a-f]{64}")
_SCRYPT: Final = re.compile(rb"scrypt:1[0-7]:[0-9a-f]{32}:[0-9a-f]{64}")


def is_hash(text: bytes) -> bool:
    """Whether it is in one of the two forms."""
    return bool(_HEX.fullmatch(text) or _SCRYPT.fullmatch(text))


def is_slow(kept: bytes) -> bool:
    """Whether to check a password against it takes too long for an event loop."""
    return bool(_method(kept))


def hashed(password: bytes, beside: Sequence[bytes], salt: bytes) -> bytes:
    """The form in which to keep it. A user's passwords share their salt, so that a login derives one hash."""
    if _HEX.fullmatch(password):
        return _derive(password, b"")
    ours = b"scrypt:%d:" % COST
    method = next((_method(one) for one in beside if one.startswith(ours)), ours + salt.hex().encode())
    return _derive(password, method)


def matching(password: bytes, kept: Iterable[bytes]) -> list[bytes]:
    """Those of ``kept`` that are of this password."""
    kept = list(kept)
    derived = {method: _derive(password, method) for method in set(map(_method, kept))}
    return [one for one in kept if hmac.compare_digest(one, derived[_method(one)])]


def same_secret(given: bytes, expected: bytes) -> bool:
    """Compare in a time that depends on neither content nor length of ``expected``."""
    return hmac.compare_digest(_derive(given, b""), _derive(expected, b""))


def _method(kept: bytes) -> bytes:
    return kept.rpartition(b":")[0]


def _derive(password: bytes, method: bytes) -> bytes:
    digest = hashlib.sha256(password).hexdigest().encode()
    if not method:
        return digest
    _, cost, salt = method.split(b":")
    # Of the digest: scrypt itself takes "a" and "a\0" for the same password.
    slow = hashlib.scrypt(digest, salt=salt, n=1 << int(cost), r=8, p=1, maxmem=1 << 28, dklen=32)
    return b"%b:%b" % (method, slow.hex().encode())
