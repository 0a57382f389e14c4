"""Certificates and keys, from PEM files as people save them into a context. All errors are ConfigError."""

from __future__ import annotations

import os
import re
import ssl
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from raftkv.errors import ConfigError
from raftkv.saved_text import encoding_of

FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""All public authorities together take a twentieth of it."""
_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----\n(?:(?!-----)[ -~]*\n)*-----END \1-----")


@dataclass(frozen=True, slots=True)
class Pem:
    """What a file held at one moment."""

    origin: str
    """The option and its path, for messages."""
    data: bytes = field(repr=False)

    @classmethod
    def read(cls, option: str, path: str | os.PathLike[str]) -> Pem:
        origin = f"{option} {path}"
        try:
            with Path(path).open("rb") as file:
                data = file.read(FILE_BYTES_MAX + 1)
        except OSError as error:
            raise ConfigError(f"{origin} cannot be read: {error.strerror or error}") from None
        if len(data) > FILE_BYTES_MAX:
            raise ConfigError(f"{origin} has more than {FILE_BYTES_MAX} bytes: it is no file of certificates or keys")
        return cls(origin, data)

    def blocks(self, label: str) -> str:
        """Those whose label ends so, without what editors and tools have put around them."""
        lines = self.data.decode(encoding_of(self.data), "replace").splitlines()
        text = "\n".join(line.strip() for line in lines)
        found = list(_BLOCK.finditer(text))
        if len(found) != text.count("-----BEGIN"):
            raise ConfigError(f"{self.origin} is cut short or damaged: a BEGIN line has no END")
        wanted = "".join(f"{one[0]}\n" for one in found if one[1].endswith(label))
        if not wanted:
            instead = f"but a {found[0][1].lower()}" if found else "in PEM form; openssl converts DER and PKCS #12"
            raise ConfigError(f"{self.origin} holds no {label.lower()} {instead}")
        return wanted


def trust(context: ssl.SSLContext, authorities: Pem) -> None:
    """Accept what these have signed."""
    try:
        context.load_verify_locations(cadata=authorities.blocks("CERTIFICATE"))
    except ssl.SSLError as error:
        raise ConfigError(f"{authorities.origin} holds a damaged certificate: {error}") from None


def present(context: ssl.SSLContext, chain: Pem, key: Pem, password: str | None = None) -> None:
    """Show this certificate to the other side."""

    def asked() -> str:  # else OpenSSL would ask the terminal
        if password is None:
            raise ConfigError(f"{key.origin} is encrypted; decrypt it: openssl pkey -in FILE -out PLAIN")
        return password

    try:
        with _nameless(chain.blocks("CERTIFICATE")) as chain_path, _nameless(key.blocks("PRIVATE KEY")) as key_path:
            context.load_cert_chain(chain_path, key_path, asked)
    except OSError as error:
        if getattr(error, "reason", "") in {"KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}:
            raise ConfigError(f"{key.origin} is not the key of the first certificate in {chain.origin}") from None
        hint = "" if password is None else "; is the password right?"
        raise ConfigError(f"{chain.origin} and {key.origin} cannot be used: {error}{hint}") from None


@contextmanager
def _nameless(text: str) -> Iterator[str]:
    """A path to ``text``: :mod:`ssl` loads keys from nothing else, and the file itself may have changed by now."""
    with os.fdopen(os.memfd_create("pem"), "wb") if hasattr(os, "memfd_create") else tempfile.TemporaryFile() as file:
        file.write(text.encode())
        file.flush()
        file.seek(0)
        yield f"/dev/fd/{file.fileno()}"
