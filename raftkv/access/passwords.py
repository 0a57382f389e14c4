"""Password hashes, stored as ``scrypt:<cost>:<salt>:<hash>`` or, as in Redis, as 64 hex digits of SHA-256.

A password chosen by a person may be guessable, so it is hashed with scrypt. A random ACL GENPASS token cannot be
guessed, so tokens are hashed with SHA-256 to keep logins cheap.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Iterable
from typing import Final

COST: Final = 15
"""log2 of scrypt's N, with r = 8 and p = 1: 32 MiB and a tenth of a second."""
SALT_BYTES: Final = 16
_HEX: Final = re.compile(rb"[0-9a-f]{64}")
_SCRYPT: Final = re.compile(rb"scrypt:1[0-7]:[0-9a-f]{32}:[0-9a-f]{64}")


def is_hash(text: bytes) -> bool:
    """Return whether ``text`` is a hash in one of the two stored formats."""
    return bool(_HEX.fullmatch(text) or _SCRYPT.fullmatch(text))


def is_slow(stored: bytes) -> bool:
    """Return whether verifying a password against this hash is too slow to run on the event loop."""
    return bool(method_of(stored))


def hash_password(password: bytes, existing: Iterable[bytes], salt: bytes) -> bytes:
    """Hash a password for storage.

    A scrypt hash reuses the salt of the user's ``existing`` hashes, so a login runs scrypt only once however many
    passwords the user has. ``salt`` is used if there is no salt to reuse.
    """
    if _HEX.fullmatch(password):
        return derive(password, b"")
    prefix = b"scrypt:%d:" % COST
    method = next((method_of(item) for item in existing if item.startswith(prefix)), prefix + salt.hex().encode())
    return derive(password, method)


def matching_hashes(password: bytes, stored: Iterable[bytes]) -> list[bytes]:
    """Return the hashes in ``stored`` that match the password."""
    stored = list(stored)
    derived = {method: derive(password, method) for method in set(map(method_of, stored))}
    return [item for item in stored if hmac.compare_digest(item, derived[method_of(item)])]


def same_secret(given: bytes, expected: bytes) -> bool:
    """Compare two secrets in time that depends on neither the content nor the length of ``expected``."""
    return hmac.compare_digest(derive(given, b""), derive(expected, b""))


def method_of(stored: bytes) -> bytes:
    """Return the algorithm, cost and salt of a hash, or nothing for SHA-256."""
    return stored.rpartition(b":")[0]


def derive(password: bytes, method: bytes) -> bytes:
    """Hash a password by a result of :func:`method_of`."""
    digest = hashlib.sha256(password).hexdigest().encode()
    if not method:
        return digest
    _, cost, salt = method.split(b":")
    # Hash the digest rather than the password, because scrypt treats "a" and "a\0" as the same password.
    slow = hashlib.scrypt(digest, salt=salt, n=1 << int(cost), r=8, p=1, maxmem=1 << 28, dklen=32)
    return b"%b:%b" % (method, slow.hex().encode())
