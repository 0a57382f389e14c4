"""Users in files: an ACL file as Redis has it, and a node's own copy of the users.

A node that starts does not know how far its log is committed until it hears a leader, and may hear none. Without its copy it
would take a cluster with users for one that is open to all.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from xxhash import xxh3_64_digest

from persistence.directory import write_file
from persistence.files import OsFiles
from raftkv.access.rules import line_of, users_in
from raftkv.access.users import User
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.users import Roster, pack, unpack
from raftkv.saved_text import Utf8Stream

COPY: Final = "users"
"""Its name in the data directory."""
VERSION: Final = 1
_HEAD: Final = b"RAFTUSR%d" % VERSION
_SUM_BYTES: Final = 8


def write_copy(file: Path, roster: Roster) -> None:
    """Raises OSError."""
    packed = pack(roster)
    write_file(str(file.parent), file.name, _HEAD + xxh3_64_digest(packed) + packed, OsFiles())


def read_copy(file: Path) -> Roster:
    """Nobody if there is none. Raises OSError, and InvariantError when it is damaged."""
    try:
        data = file.read_bytes()
    except FileNotFoundError:
        return Roster()
    packed = data[len(_HEAD) + _SUM_BYTES :]
    if not data.startswith(_HEAD + xxh3_64_digest(packed)):
        raise InvariantError(f"{file} is damaged, or not of version {VERSION}")
    return unpack(packed)


def read_acl_file(file: Path, known: Mapping[str, User]) -> dict[str, User]:
    """Slow where it has passwords in plain text. Raises CommandError."""
    stream = Utf8Stream()
    try:
        text = stream.feed(file.read_bytes()) + stream.feed(b"")
    except (OSError, ValueError) as error:
        raise CommandError(f"aclfile {file} cannot be read: {getattr(error, 'strerror', error)}") from None
    return users_in(text, str(file), known, secrets.token_bytes)


def write_acl_file(file: Path, users: Mapping[str, User]) -> None:
    """Only its owner may read it. Raises CommandError."""
    text = b"".join(line_of(name, users[name]) + b"\n" for name in sorted(users))
    try:
        write_file(str(file.parent), file.name, text, OsFiles())
    except OSError as error:
        raise CommandError(f"aclfile {file} cannot be written: {error.strerror}") from None
