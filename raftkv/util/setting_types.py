# ruff: noqa: TRY004 -- to an operator a wrong type is just an invalid value, so both raise ValueError
"""The value types of settings: how each type is parsed, formatted and documented.

A type parses values from any source (native TOML values, or text from the environment, a flag or CONFIG SET). For an
invalid value it raises ValueError with the wording of CONFIG SET in Redis 7.0. Parsing is idempotent:
``kind.read(kind.read(x)) == kind.read(x)``.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from ipaddress import ip_address
from pathlib import Path
from typing import Any, Final, Protocol

KIB: Final = 1024
MIB: Final = 1024 * KIB
GIB: Final = 1024 * MIB
PORT_MAX: Final = 65535
SECRET_LENGTH_MAX: Final = 4096

_INTEGER: Final = re.compile(r"-?[0-9]{1,19}\Z", re.ASCII)
_SIZE: Final = re.compile(r"([0-9]{1,19})([a-z]{0,3})\Z", re.ASCII)
_SIZE_UNITS: Final = {
    "": 1,
    "b": 1,
    "k": 1000,
    "kb": KIB,
    "kib": KIB,
    "m": 1000**2,
    "mb": MIB,
    "mib": MIB,
    "g": 1000**3,
    "gb": GIB,
    "gib": GIB,
}
"""The units of redis.conf (k = 1000, kb = 1024), plus the unambiguous kib, mib and gib."""
_HOST_NAME: Final = re.compile(
    r"(?=.{1,253}\Z)[a-z0-9_]([a-z0-9_-]*[a-z0-9_])?(\.[a-z0-9_]([a-z0-9_-]*[a-z0-9_])?)*\Z", re.IGNORECASE
)
DATABASE_NAME: Final = re.compile(r"[A-Za-z][A-Za-z0-9_-]{0,63}\Z")
_S3_PREFIX: Final = re.compile(r"s3://[\w.-]+(/(?!\.\.?(/|\Z))[^/\x00-\x1f\x7f\ud800-\udfff]+)*\Z", re.ASCII)
_NODE_ID: Final = re.compile(r"[a-z0-9-]{1,32}\Z")


class Secret(str):
    """Text that must not be printed: ``str()``, ``repr()`` and formatting give ``***`` (nothing when empty).

    Comparison, ``len`` and ``encode`` see the text itself; :meth:`reveal` returns it as a plain string.
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return "***" if self else ""

    __str__ = __repr__

    def __format__(self, spec: str) -> str:
        return format(repr(self), spec)

    def reveal(self) -> str:
        """Return the secret as a plain string."""
        return str.__str__(self)


class SettingType(Protocol):
    """Parses, formats and describes the values of a setting."""

    @property
    def allowed(self) -> str:
        """A description of the allowed values, for error messages and the documentation."""
        ...

    def read(self, raw: object) -> Any:
        """Parse a raw value. Raises ValueError with Redis' wording."""
        ...

    def show(self, value: Any) -> str:
        """Format a value for CONFIG GET. :meth:`read` can parse the result, except for secrets."""
        ...


class _Scalar:
    """The base of the types whose values are shown as Python prints them."""

    __slots__ = ()

    def show(self, value: object) -> str:
        return "" if value is None else str(value)


@dataclass(frozen=True, slots=True)
class Integer(_Scalar):
    """An integer within an inclusive range."""

    low: int
    high: int

    @property
    def allowed(self) -> str:
        return f"an integer from {self.low} to {self.high}"

    def read(self, raw: object) -> int:
        if isinstance(raw, str) and _INTEGER.match(raw):
            raw = int(raw)
        if not isinstance(raw, int) or isinstance(raw, bool):
            raise ValueError("argument couldn't be parsed into an integer")
        return _in_range(raw, self.low, self.high)


@dataclass(frozen=True, slots=True)
class Size(_Scalar):
    """A number of bytes, with an optional unit."""

    low: int
    high: int

    @property
    def allowed(self) -> str:
        return f"bytes from {show_size(self.low)} to {show_size(self.high)}; units k, kb, m, mb, g, gb as in Redis"

    def read(self, raw: object) -> int:
        if isinstance(raw, str):
            found = _SIZE.match(raw.lower())
            if found is not None and found[2] in _SIZE_UNITS:
                raw = int(found[1]) * _SIZE_UNITS[found[2]]
        if not isinstance(raw, int) or isinstance(raw, bool):
            raise ValueError("argument must be a memory value")
        return _in_range(raw, self.low, self.high)


@dataclass(frozen=True, slots=True)
class MemoryLimit(_Scalar):
    """A memory limit: a number of bytes, or a percentage such as ``75%``."""

    allowed = "bytes, with units as in Redis (512mb), or 1% to 100% of what the container or machine has"

    def read(self, raw: object) -> int | str:
        if isinstance(raw, str) and raw.endswith("%"):
            return f"{Integer(1, 100).read(raw[:-1])}%"
        return Size(0, 2**63 - 1).read(raw)

    @staticmethod
    def in_bytes(value: int | str, available: int) -> int:
        """Convert a parsed limit to bytes, given the total memory available."""
        return value if isinstance(value, int) else available * int(value[:-1]) // 100


@dataclass(frozen=True, slots=True)
class MemoryLimitOrAuto(MemoryLimit):
    """A memory limit, or ``auto``."""

    allowed = f"auto, or {MemoryLimit.allowed}"

    def read(self, raw: object) -> int | str:
        return "auto" if isinstance(raw, str) and raw.lower() == "auto" else MemoryLimit.read(self, raw)


@dataclass(frozen=True, slots=True)
class Choice(_Scalar):
    """One of a fixed set of keywords."""

    options: tuple[str, ...]

    @property
    def allowed(self) -> str:
        return "one of " + ", ".join(self.options)

    def read(self, raw: object) -> str:
        if isinstance(raw, str) and raw.lower() in self.options:
            return raw.lower()
        raise ValueError("argument(s) must be one of the following: " + ", ".join(self.options))


@dataclass(frozen=True, slots=True)
class YesNo:
    """A boolean."""

    allowed = "yes or no"

    def read(self, raw: object) -> bool:
        if isinstance(raw, bool):
            return raw
        if isinstance(raw, str) and raw.lower() in ("yes", "true", "1", "no", "false", "0"):
            return raw.lower() in ("yes", "true", "1")
        raise ValueError("argument must be 'yes' or 'no'")

    def show(self, value: bool) -> str:
        return "yes" if value else "no"


@dataclass(frozen=True, slots=True)
class TriState(_Scalar):
    """A setting that is ``yes``, ``no`` or ``optional``. If it is left empty, other settings determine its value."""

    choice: Choice = Choice(("no", "optional", "yes"))

    @property
    def allowed(self) -> str:
        return self.choice.allowed

    def read(self, raw: object) -> str:
        try:
            return YesNo().show(YesNo().read(raw))  # YAML and TOML may deliver yes as a boolean
        except ValueError:
            return "" if raw == "" else self.choice.read(raw)


@dataclass(frozen=True, slots=True)
class Name(_Scalar):
    """A short identifier."""

    pattern: str
    allowed: str
    optional: bool = False

    def read(self, raw: object) -> str:
        if isinstance(raw, str) and ((self.optional and not raw) or re.fullmatch(self.pattern, raw, re.ASCII)):
            return raw
        raise ValueError(f"argument must be {self.allowed}")


@dataclass(frozen=True, slots=True)
class Names:
    """A list of case-insensitive names, comma-separated in text form."""

    pattern: str
    allowed: str

    def read(self, raw: object) -> tuple[str, ...]:
        words = raw if isinstance(raw, list | tuple) else str(raw).replace(",", " ").split()
        return tuple(Name(self.pattern, self.allowed).read(str(word).lower()) for word in words)

    def show(self, value: tuple[str, ...]) -> str:
        return ",".join(value)


@dataclass(frozen=True, slots=True)
class Address(_Scalar):
    """A ``host:port`` address. An IPv6 address is written in brackets."""

    optional: bool = False

    allowed = f"host:port or [IPv6 address]:port, port from 1 to {PORT_MAX}"

    def read(self, raw: object) -> str:
        if self.optional and raw == "":
            return ""
        if not isinstance(raw, str):
            raise ValueError(f"argument must be {self.allowed}")
        return join_address(*split_address(raw))


@dataclass(frozen=True, slots=True)
class Databases:
    """A list of database numbers, sorted in ascending order."""

    count: int

    @property
    def allowed(self) -> str:
        return f"numbers from 0 to {self.count - 1}, with commas between them"

    def read(self, raw: object) -> tuple[int, ...]:
        words: list[Any] = list(raw) if isinstance(raw, list | tuple) else str(raw).replace(",", " ").split()
        try:
            return tuple(sorted({_in_range(int(word), 0, self.count - 1) for word in words}))
        except (TypeError, ValueError):
            raise ValueError(f"argument must be {self.allowed}") from None

    def show(self, value: tuple[int, ...]) -> str:
        return ",".join(map(str, value))


@dataclass(frozen=True, slots=True)
class Members:
    """The members of the cluster: node id to peer address; as text ``n1=host:port,n2=host:port``."""

    allowed = "id=host:port,id=host:port,... (in TOML also a table), each id of a-z 0-9 - and at most 32 characters"

    def read(self, raw: object) -> dict[str, str]:
        members: dict[str, str] = {}
        for node_id, address in _pairs(raw, "id=host:port"):
            if not _NODE_ID.match(node_id):
                raise ValueError(f"'{node_id}' is not a node id (a-z 0-9 -, at most 32 characters)")
            if node_id in members:
                raise ValueError(f"member '{node_id}' is listed twice")
            members[node_id] = join_address(*split_address(address))
        return dict(sorted(members.items()))

    def show(self, value: Mapping[str, str]) -> str:
        return ",".join(f"{node_id}={address}" for node_id, address in value.items())


def _pairs(raw: object, form: str) -> list[tuple[str, str]]:
    """Parse name-value pairs from a TOML table or from comma-separated ``name=value`` text."""
    if isinstance(raw, Mapping):
        return [(str(name), str(value)) for name, value in raw.items()]
    if not isinstance(raw, str):
        raise ValueError(f"argument must be {form},...")
    pairs = []
    for part in raw.split(",") if raw.strip() else []:
        name, equals, value = part.strip().partition("=")
        if not equals:
            raise ValueError(f"'{part.strip()}' is not {form}")
        pairs.append((name.strip(), value.strip()))
    return pairs


class NamedDatabases(dict[str, int]):
    """Database numbers by name, and the number of databases if that was given."""

    count = 0


@dataclass(frozen=True, slots=True)
class DatabaseNames:
    """A number of databases, names for them, or both: ``64``, ``jobs=2,cache=3`` or ``64,jobs=20``."""

    count_min: int
    count_max: int

    @property
    def allowed(self) -> str:
        return (
            f"a number from {self.count_min} to {self.count_max}, or name=number,name=number,... (in TOML also a table), "
            f"or both in that order; names of letters, digits, _ and -, numbers below {self.count_max}"
        )

    def read(self, raw: object) -> NamedDatabases:
        names = NamedDatabases()
        if isinstance(raw, NamedDatabases):
            names.count = raw.count
        elif isinstance(raw, int | str):
            first, _, rest = str(raw).partition(",")
            if _INTEGER.match(first.strip()):
                names.count, raw = Integer(self.count_min, self.count_max).read(first.strip()), rest
        for name, number in _pairs(raw, "name=number"):
            if not DATABASE_NAME.match(name) or name in names:
                raise ValueError(
                    f"'{name}' is a duplicate, does not start with a letter, or has characters other than letters, digits, _ and -"
                )
            names[name] = Integer(0, (names.count or self.count_max) - 1).read(number)
        return names

    def show(self, value: Mapping[str, int]) -> str:
        count = [str(value.count)] if isinstance(value, NamedDatabases) and value.count else []
        return ",".join([*count, *(f"{name}={number}" for name, number in value.items())])


@dataclass(frozen=True, slots=True)
class FilePath(_Scalar):
    """A path in the file system."""

    optional: bool = False

    @property
    def allowed(self) -> str:
        return "a path" + (", or nothing" if self.optional else "")

    def read(self, raw: object) -> Path | None:
        if self.optional and (raw is None or raw == ""):
            return None
        if not isinstance(raw, (str, Path)) or not str(raw) or "\0" in str(raw):
            raise ValueError("argument must be a path")
        return Path(raw)


@dataclass(frozen=True, slots=True)
class Location(_Scalar):
    """A directory as a Path, or an S3 prefix as text without a trailing slash."""

    allowed = "a path, s3://BUCKET/PREFIX, or nothing"

    def read(self, raw: object) -> Path | str | None:
        if not (isinstance(raw, str) and re.match(r"\w+://", raw)):
            return FilePath(optional=True).read(raw)
        if not _S3_PREFIX.match(url := raw.rstrip("/")):
            raise ValueError("argument must be s3://BUCKET/PREFIX, without //, . or .. in the prefix")
        return url


@dataclass(frozen=True, slots=True)
class Password:
    """A secret; shown as ``***``."""

    allowed = f"text of at most {SECRET_LENGTH_MAX} characters, without line breaks; empty: none"

    def read(self, raw: object) -> Secret:
        if not isinstance(raw, str) or len(raw) > SECRET_LENGTH_MAX or any(char in raw for char in "\0\r\n"):
            raise ValueError("argument must be " + self.allowed)
        return raw if isinstance(raw, Secret) else Secret(raw)

    def show(self, value: Secret) -> str:
        return repr(value)


def _in_range(value: int, low: int, high: int) -> int:
    if not low <= value <= high:
        raise ValueError(f"argument must be between {low} and {high} inclusive")
    return value


def show_size(count: int) -> str:
    """Format a byte count in the largest binary unit that divides it, such as ``256 MiB``."""
    for unit, name in ((GIB, "GiB"), (MIB, "MiB"), (KIB, "KiB")):
        if count and count % unit == 0:
            return f"{count // unit} {name}"
    return str(count)


def split_address(text: str) -> tuple[str, int]:
    """Split ``"[::1]:7379"`` into ``("::1", 7379)``. Raises ValueError if ``text`` is not a valid address."""
    host, colon, port_text = text.rpartition(":")
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
        valid = ":" in host and is_ip_address(host)
    else:
        numeric = not host.replace(".", "").strip("0123456789")
        valid = is_ip_address(host) if numeric else _HOST_NAME.match(host) is not None
    if not colon or not valid:
        raise ValueError(f"'{text}' is not host:port or [IPv6 address]:port")
    if not (port_text.isascii() and port_text.isdigit() and len(port_text) <= 5 and 1 <= int(port_text) <= PORT_MAX):
        raise ValueError(f"the port of '{text}' is not a number from 1 to {PORT_MAX}")
    return host, int(port_text)


def join_address(host: str, port: int) -> str:
    """``host:port``, with brackets around an IPv6 address."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_ip_address(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return False
    return True


def is_loopback(host: str) -> bool:
    """Return whether ``host`` is reachable only from this machine. Any name but ``localhost`` counts as remote."""
    return ip_address(host).is_loopback if is_ip_address(host) else host.lower() == "localhost"


def listening_hosts(host: str) -> list[str]:
    """Return the addresses to bind for ``host``. A socket bound to ``::`` alone would not accept IPv4."""
    return ["::", "0.0.0.0"] if ":" in host and is_wildcard(host) else [host]  # noqa: S104 -- the operator asked for a wildcard


def is_wildcard(host: str) -> bool:
    """Return whether ``host`` means "all interfaces" (``0.0.0.0``, ``::``), and so cannot be connected to."""
    return is_ip_address(host) and ip_address(host).is_unspecified
