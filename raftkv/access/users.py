"""What is known of a user. These structures are stored, in the log and in snapshots: fields keep their places."""

from __future__ import annotations

from typing import Final

import msgspec

READ: Final = 1
WRITE: Final = 2
DEFAULT_NAME: Final = "default"
"""Whom a connection is before it logs in, and after AUTH without a name."""


class Selector(msgspec.Struct, frozen=True, array_like=True):
    """Commands, and the keys and channels that they may be used on."""

    commands: tuple[bytes, ...] = (b"-@all",)
    """Rules in lower case, the first of them about ``@all``. The last one that names a command counts."""
    keys: tuple[tuple[bytes, int], ...] = ()
    """Patterns, each with READ, WRITE or both."""
    channels: tuple[bytes, ...] = ()


class User(msgspec.Struct, frozen=True, array_like=True):
    """A new one is switched off, and may do nothing."""

    enabled: bool = False
    nopass: bool = False
    """Any password is right."""
    passwords: tuple[bytes, ...] = ()
    """See :mod:`raftkv.access.passwords`."""
    selectors: tuple[Selector, ...] = (Selector(),)
    """A command must be allowed by one of them as a whole."""
    secret: bytes = b""
    """Random and never shown. It signs the user's sessions, and tells the user from an earlier one of the same name."""


ALL_KEYS: Final = ((b"*", READ | WRITE),)
ALL_CHANNELS: Final = (b"*",)
EVERYTHING: Final = Selector((b"+@all",), ALL_KEYS, ALL_CHANNELS)
DEFAULT: Final = User(enabled=True, nopass=True, selectors=(EVERYTHING,))
"""The default user, until somebody changes it."""
