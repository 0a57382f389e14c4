"""Secrets that rotate, and the files that hold them.

A secret's file holds its primary value. An optional sibling with the suffix ``.extra`` lists further accepted values.
"""

from __future__ import annotations

import hashlib
import stat
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from raftkv.errors import ConfigError
from raftkv.util.setting_types import SECRET_LENGTH_MAX, Password, Secret
from raftkv.util.text_encoding import read_text

EXTRA_SUFFIX: Final = ".extra"
EXTRA_VALUES_MAX: Final = 8
"""The peer handshake carries a proof for every accepted value, and its size is limited."""
FILE_BYTES_MAX: Final = 256 * 1024


@dataclass(slots=True)
class RotatingSecret:
    """The values of a secret that are accepted now. Users keep this object, and read ``values`` at every check."""

    values: tuple[Secret, ...] = ()
    """The primary value comes first. Empty if the secret is not set."""


class SecretFiles(NamedTuple):
    """The content of a secret's files."""

    primary: Secret
    extra: tuple[Secret, ...] = ()


@lru_cache(maxsize=64)
def fingerprint(value: str) -> str:
    """Return a short name for a secret, which is the same on every node.

    It uses scrypt, so that guessing a weak secret from it is slow. The first call for a value takes about 50 ms.
    """
    data = value.encode(errors="surrogateescape")
    return hashlib.scrypt(data, salt=b"raftkv secret fingerprint", n=1 << 14, r=8, p=1, dklen=8).hex()


def without_line_end(text: str) -> str:
    """Return the value in a secret's file or in one of its lines. Spaces are part of the value."""
    return text.removesuffix("\n").removesuffix("\r")


def read_secret_files(file: Path) -> SecretFiles:
    """Read ``file`` and its ``.extra`` sibling. Raises ConfigError, whose message quotes nothing from them."""
    text = _read(file)
    if text is None or not (primary := _parse(file, text)):
        raise ConfigError(f"{file} is {'missing' if text is None else 'empty'}")
    sibling = file.with_name(file.name + EXTRA_SUFFIX)
    extra = tuple(_parse(sibling, line) for line in (_read(sibling) or "").split("\n") if line.strip())
    if len(extra) > EXTRA_VALUES_MAX:
        raise ConfigError(f"{sibling} has {len(extra)} values; keep at most {EXTRA_VALUES_MAX}")
    return SecretFiles(primary, extra)


def _read(file: Path) -> str | None:
    try:
        found = file.stat()
        if not stat.S_ISREG(found.st_mode) or found.st_size > FILE_BYTES_MAX:  # reading a pipe would block
            raise ConfigError(f"{file} must be a regular file of at most {FILE_BYTES_MAX} bytes")
        return read_text(file)
    except FileNotFoundError:
        return None
    except (OSError, ValueError) as error:
        raise ConfigError(f"cannot read {file}: {getattr(error, 'strerror', None) or 'not readable as text'}") from None


def _parse(file: Path, text: str) -> Secret:
    try:
        return Password().read(without_line_end(text))
    except ValueError:
        raise ConfigError(
            f"{file} has a value with a line break, a NUL or over {SECRET_LENGTH_MAX} characters"
        ) from None
