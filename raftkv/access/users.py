"""The ACL user model. These structs are stored in the log and in snapshots, so the field order must not change."""

from __future__ import annotations

from typing import Final

import msgspec

READ: Final = 1
WRITE: Final = 2
DEFAULT_NAME: Final = "default"
"""The user that a connection has before it authenticates, and after AUTH without a user name."""


class Selector(msgspec.Struct, frozen=True, array_like=True):
    """An ACL selector: a set of commands, and the keys and channels they may be used on."""

    commands: tuple[bytes, ...] = (b"-@all",)
    """Lowercase command rules, starting with one for ``@all``. The last rule that matches a command wins."""
    keys: tuple[tuple[bytes, int], ...] = ()
    """Key patterns, each with READ, WRITE or both."""
    channels: tuple[bytes, ...] = ()


class User(msgspec.Struct, frozen=True, array_like=True):
    """An ACL user. A new user is disabled and has no permissions."""

    enabled: bool = False
    nopass: bool = False
    """Whether any password is accepted."""
    passwords: tuple[bytes, ...] = ()
    """Password hashes; see :mod:`raftkv.access.passwords`."""
    selectors: tuple[Selector, ...] = (Selector(),)
    """The user's selectors. A single selector must allow the whole command, including its keys and channels."""
    secret: bytes = b""
    """A random value, never shown, that signs the user's sessions and distinguishes a recreated user of the
    same name.
    """


ALL_KEYS: Final = ((b"*", READ | WRITE),)
ALL_CHANNELS: Final = (b"*",)
EVERYTHING: Final = Selector((b"+@all",), ALL_KEYS, ALL_CHANNELS)
DEFAULT: Final = User(enabled=True, nopass=True, selectors=(EVERYTHING,))
"""The initial state of the default user."""
