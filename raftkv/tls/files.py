"""Loads PEM certificates and keys into an SSL context, tolerating common formatting damage. Errors are ConfigError."""

from __future__ import annotations

import base64
import os
import re
import ssl
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path
from typing import Final

from raftkv.errors import ConfigError
from raftkv.util.text_encoding import encoding_of

FILE_BYTES_MAX: Final = 4 * 1024 * 1024
"""The size limit of a PEM file, about twenty times the size of a bundle of all public CAs."""
# An atomic group, because Python before 3.11.5 (as in Debian 12) mismatches a possessive repeat of a group.
_BLOCK: Final = re.compile(r"-----BEGIN ([^-\n]+)-----((?>(?:[^-]++|-(?!----))*))-----END \1-----")
_BEGIN: Final = re.compile(r"^-----BEGIN", re.MULTILINE)
_HEADER: Final = re.compile(r"^[A-Za-z-]+:.*\n", re.MULTILINE)
"""Matches PEM headers, such as DEK-Info in a traditionally encrypted key."""
_TRUSTED: Final = "TRUSTED CERTIFICATE"
"""The label of a certificate that is followed by OpenSSL trust settings (purposes to trust or reject)."""
_CERTIFICATES: Final = frozenset({"CERTIFICATE", "X509 CERTIFICATE", _TRUSTED})


@dataclass(frozen=True, slots=True)
class _Block:
    label: str
    content: bytes = field(repr=False)
    headers: str = ""

    def text(self) -> str:
        """Return the block in strict PEM form, which every parser accepts."""
        encoded = base64.b64encode(self.content).decode()
        lines = "".join(f"{encoded[at : at + 64]}\n" for at in range(0, len(encoded), 64))
        headers = f"{self.headers}\n" if self.headers else ""
        return f"-----BEGIN {self.label}-----\n{headers}{lines}-----END {self.label}-----\n"

    def without_trust_settings(self) -> _Block:
        """Return a plain CERTIFICATE block, without the trust settings that OpenSSL appends in a TRUSTED CERTIFICATE
        block.

        The certificate is the first DER value of the block's content.
        """
        first = int.from_bytes(self.content[1:2])
        length_bytes = first & 0x7F if first & 0x80 else 0
        length = int.from_bytes(self.content[2 : 2 + length_bytes]) if length_bytes else first
        return _Block("CERTIFICATE", self.content[: 2 + length_bytes + length])


@dataclass(frozen=True, slots=True)
class Pem:
    """The contents of a PEM file at the time it was read."""

    origin: str
    """The option name and path, for error messages."""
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
            raise ConfigError(
                f"{origin} is larger than {FILE_BYTES_MAX} bytes, too large for a certificate or key file"
            )
        return cls(origin, data)

    def certificates(self) -> str:
        """Return the certificates as plain CERTIFICATE blocks. For CAs use :func:`trust`, which keeps trust
        settings.
        """
        blocks = self._blocks("certificate", _CERTIFICATES.__contains__)
        return "".join(block.without_trust_settings().text() for block in blocks)

    def private_key(self) -> str:
        """Return the private key block, in any key format."""
        return "".join(block.text() for block in self._blocks("private key", lambda item: item.endswith("PRIVATE KEY")))

    def _blocks(self, what: str, is_wanted: Callable[[str], bool]) -> list[_Block]:
        """Return the blocks with a wanted label, stripped of anything that editors and tools added."""
        decoded = self.data.decode(encoding_of(self.data), "replace")
        # Concatenated files have byte order marks in the middle; environment variables and JSON escape line ends.
        decoded = decoded.replace("\ufeff", "").replace("\\r", "\r").replace("\\n", "\n")
        text = "\n".join(line for line in map(str.strip, decoded.splitlines()) if not line.startswith("#"))
        found = list(_BLOCK.finditer(text))
        if _BEGIN.search(_BLOCK.sub("\n", text)):
            raise ConfigError(f"{self.origin} is truncated or damaged: a BEGIN line has no END")
        try:
            wanted = [_decode(item[1], item[2]) for item in found if is_wanted(item[1])]
        except ValueError:
            raise ConfigError(f"{self.origin} holds a damaged {what}: it is not valid Base64") from None
        if not wanted:
            instead = f"but a {found[0][1].lower()}" if found else "in PEM form; openssl converts DER and PKCS #12"
            raise ConfigError(f"{self.origin} holds no {what} {instead}")
        return wanted


def _decode(label: str, body: str) -> _Block:
    content = base64.b64decode("".join(_HEADER.sub("", body).split()), validate=True)
    return _Block(label, content, "".join(_HEADER.findall(body)))


def trust(context: ssl.SSLContext, *authorities: Pem) -> None:
    """Add CA certificates to the context, honouring their trust settings."""
    blocks = [(pem, block) for pem in authorities for block in pem._blocks("certificate", _CERTIFICATES.__contains__)]
    # OpenSSL keeps the first of two equal certificates, and reads trust settings from files only, not from cadata.
    blocks.sort(key=lambda item: item[1].label != _TRUSTED)
    for pem, group in groupby(blocks, key=lambda item: item[0]):
        try:
            with _private_file("".join(block.text() for _, block in group)) as path:
                context.load_verify_locations(cafile=path)
        except ssl.SSLError as error:
            raise ConfigError(f"{pem.origin} holds a damaged certificate: {error}") from None


def load_identity(context: ssl.SSLContext, chain: Pem, key: Pem, password: str | None = None) -> None:
    """Load the certificate chain and key that the context presents to the other side."""

    def get_password() -> str:  # without a callback, OpenSSL would prompt on the terminal
        if password is None:
            raise ConfigError(f"{key.origin} is encrypted; decrypt it: openssl pkey -in FILE -out PLAIN")
        return password

    try:
        with _private_file(chain.certificates()) as chain_path, _private_file(key.private_key()) as key_path:
            context.load_cert_chain(chain_path, key_path, get_password)
    except OSError as error:
        if getattr(error, "reason", "") in {"KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"}:
            raise ConfigError(f"{key.origin} is not the key of the first certificate in {chain.origin}") from None
        hint = "" if password is None else "; is the password right?"
        raise ConfigError(f"{chain.origin} and {key.origin} cannot be used: {error}{hint}") from None


@contextmanager
def _private_file(text: str) -> Iterator[str]:
    """Yield the path of a temporary file that holds ``text``.

    :mod:`ssl` loads keys only from files, and the original file may have changed since it was read.
    """
    descriptor = None
    with suppress(AttributeError, OSError):  # macOS, Windows or a sandbox
        descriptor = os.memfd_create("pem")
    if descriptor is not None:
        with os.fdopen(descriptor, "wb") as file:
            file.write(text.encode())
            file.flush()
            yield f"/dev/fd/{file.fileno()}"
    else:
        with tempfile.TemporaryDirectory() as private:
            Path(private, "pem").write_bytes(text.encode())
            yield str(Path(private, "pem"))
