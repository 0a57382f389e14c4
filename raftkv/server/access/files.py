"""Reads and writes Redis-format ACL files and the node's local cache of the users.

A starting node does not know its commit index until it hears from a leader, and that may never happen. Meanwhile the
node cannot apply the ACL changes in its log. Without the cache, the node would let everyone in although the cluster has
users.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_digest

from persistence.directory import write_file
from persistence.files import OsFiles
from raftkv.access.rules import format_user, parse_acl_file
from raftkv.access.users import User
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.users import UserTable, pack, unpack
from raftkv.util.text_encoding import Utf8Stream

USER_CACHE_FILE: Final = "users"
"""The name of the user cache file in the data directory."""
USERS_PENDING_FILE: Final = "users-pending"
"""Marks a node that started without data, until it has fetched and cached the current users."""
VERSION: Final = 1
_HEADER: Final = b"RAFTUSR%d" % VERSION
_CHECKSUM_BYTES: Final = 8


def write_user_cache(file: Path, table: UserTable) -> None:
    """Write the user cache. Raises OSError."""
    packed = pack(table)
    write_file(str(file.parent), file.name, _HEADER + xxh3_64_digest(packed) + packed, OsFiles())


def read_user_cache(file: Path) -> UserTable:
    """Read the user cache, which is empty if the file is missing. Raises OSError, or InvariantError if it is
    corrupt.
    """
    try:
        data = file.read_bytes()
    except FileNotFoundError:
        return UserTable()
    packed = data[len(_HEADER) + _CHECKSUM_BYTES :]
    if not data.startswith(_HEADER + xxh3_64_digest(packed)):
        raise InvariantError(f"{file} is damaged, or not of version {VERSION}")
    return unpack(packed)


def read_acl_file(file: Path, known: Mapping[str, User]) -> dict[str, User]:
    """Parse an ACL file. Slow if the file has plaintext passwords, which must be hashed. Raises CommandError."""
    stream = Utf8Stream()
    try:
        text = stream.feed(file.read_bytes()) + stream.feed(b"")
    except (OSError, ValueError) as error:
        raise CommandError(f"aclfile {file} cannot be read: {getattr(error, 'strerror', error)}") from None
    return parse_acl_file(text, str(file), known, secrets.token_bytes)


def write_acl_file(file: Path, users: Mapping[str, User]) -> None:
    """Write an ACL file that only its owner can read. Raises CommandError."""
    text = b"".join(format_user(name, users[name]) + b"\n" for name in sorted(users))
    try:
        write_file(str(file.parent), file.name, text, OsFiles())
    except OSError as error:
        raise CommandError(f"aclfile {file} cannot be written: {error.strerror}") from None
