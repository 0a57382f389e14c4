"""A streaming reader for Redis append-only files (AOF): commands, timestamps, transactions and the Redis 7 manifest.

A file may end inside a command or transaction if Redis or its machine crashed. As with Redis's ``aof-load-truncated``,
the commands before that point are used and the truncation is reported. Any other parse error is corruption.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from raftkv.commands.registry import lookup
from raftkv.errors import CommandError, ProtocolError
from raftkv.migration.command_translation import translate_command
from raftkv.migration.left_out import key_name
from raftkv.migration.search_indexes import is_index_command
from raftkv.protocol.inline import split_inline
from raftkv.store.keyspace import DATABASES_MAX, Database, Keyspace
from raftkv.store.rdb.reader import STRING_BYTES_MAX, ImportedFileError, Skipped, Source, UnsupportedError

LINE_BYTES_MAX: Final = 64
ANNOTATION_BYTES_MAX: Final = 1024
ARGUMENTS_MAX: Final = 1024 * 1024
"""The maximum number of arguments in one command, as in Redis."""
MANIFEST_SUFFIX: Final = ".manifest"
MANIFEST_BYTES_MAX: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class AofCommands:
    """Commands to replay in one database."""

    database: int
    commands: list[list[bytes]]
    are_own: bool = False
    """Whether the importer made them up, so that they need no translation."""


@dataclass(frozen=True, slots=True)
class Truncated:
    """Reports that the file ends in an incomplete command or transaction, which was skipped."""

    name: str
    offset: int
    """The offset at which the incomplete data starts."""


class _TruncatedError(Exception):
    """The file ends inside a command."""


def read(
    source: Source, *, skip_unsupported: bool = False, last: bool = True
) -> Iterator[AofCommands | Skipped | Truncated]:
    """Yield the commands from the current position on. Raises ImportedFileError.

    ``last`` means that no other file follows, so a torn tail is allowed. A transaction that spans databases is split
    into one event per run of commands in the same database.
    """
    database, empty = 0, Keyspace()[0]
    queued: list[AofCommands] | None = None
    started_at = at = source.at
    torn: int | None = None
    try:
        while (argv := _command(source)) is not None:
            name = argv[0].upper()
            if name == b"MULTI":
                queued, started_at = [], at
            elif name == b"EXEC" and queued is not None:
                yield from queued
                queued = None
            elif name == b"SELECT":
                database = _database(source, argv)
            elif (yield from _check_supported(argv, empty, f"{source.name} at offset {at}", skip=skip_unsupported)):
                if queued is None:
                    yield AofCommands(database, [argv])
                elif queued and queued[-1].database == database:
                    queued[-1].commands.append(argv)
                else:
                    queued.append(AofCommands(database, [argv]))
            _check_size(source, started_at if queued is not None else at)
            at = source.at
    except _TruncatedError:
        torn = at
    if queued is not None:
        torn = started_at
    if torn is not None:
        if not last:
            raise ImportedFileError(
                f"{source.name} at offset {torn}: it ends inside a command, and another file follows"
            )
        yield Truncated(source.name, torn)


def _check_size(source: Source, started_at: int) -> None:
    if source.at - started_at > 2 * STRING_BYTES_MAX:
        raise source.error_here(f"a transaction of more than {2 * STRING_BYTES_MAX} bytes")


def _check_supported(argv: list[bytes], empty: Database, where: str, *, skip: bool) -> Generator[Skipped, None, bool]:
    """Yield a :class:`Skipped` for each feature of a command that raftkv lacks, and return whether to run the command.

    Unless ``skip`` is set, an unsupported feature raises UnsupportedError instead.
    """
    if is_index_command(argv):  # whether it is supported depends on earlier ones
        return True
    try:
        for item in translate_command(argv, empty):
            if not isinstance(item, Skipped):
                _check_known(item)
            elif skip:
                yield item
            else:
                raise item.as_error(where)
    except CommandError as error:
        if not skip:
            raise UnsupportedError(
                f"{where}: {error.message}; --skip-unsupported skips such commands and lists them"
            ) from None
        yield Skipped(argv[0].upper().decode(errors="backslashreplace")[:40], key_name(b"".join(argv[1:2])))
        return False
    return True


def _check_known(argv: list[bytes]) -> None:
    command = lookup(argv)
    if command.scope != "data":
        raise CommandError(f"'{command.full_name.lower()}' is not a data command in raftkv")


def _database(source: Source, argv: list[bytes]) -> int:
    number = argv[1] if len(argv) == 2 else b""
    if not number.isdigit() or int(number) >= DATABASES_MAX:
        raise source.error_here(f"SELECT {number[:20]!r}; raftkv has at most {DATABASES_MAX} databases")
    return int(number)


def _command(source: Source) -> list[bytes] | None:
    """Read the next command, or return None at the end of the file. Raises _TruncatedError inside a command."""
    while source.peek(1) == b"#":  # a time stamp (aof-timestamp-enabled)
        if source.line(ANNOTATION_BYTES_MAX) is None:
            raise _TruncatedError
    if not source.peek(1):
        return None
    count = _number(source, b"*")
    if not 1 <= count <= ARGUMENTS_MAX:
        raise source.error_here(f"a command of {count} arguments")
    return [_argument(source) for _ in range(count)]


def _argument(source: Source) -> bytes:
    size = _number(source, b"$")
    if size > STRING_BYTES_MAX:
        raise source.error_here(f"an argument of {size} bytes is declared; the limit is {STRING_BYTES_MAX}")
    word = source.try_take(size + 2)
    if word is None:
        raise _TruncatedError
    if word[-2:] != b"\r\n":
        raise source.error_here(f"an argument of {size} bytes is not followed by CRLF")
    return word[:-2]


def _number(source: Source, mark: bytes) -> int:
    line = source.line(LINE_BYTES_MAX)
    if line is None:
        if source.peek(1) not in (b"", mark):
            raise source.error_here(f"{source.peek(20)!r} where {mark.decode()} and a number were expected")
        raise _TruncatedError
    if line[:1] != mark or not line[1:].isdigit():
        raise source.error_here(f"{line[:20]!r} where {mark.decode()} and a number were expected")
    return int(line[1:])


# ---------------------------------------------------------------- Redis 7: several files
def manifest_of(path: Path) -> Path | None:
    """Return ``path`` if it is a manifest, the manifest in it if it is a directory, and otherwise None.

    Raises ImportedFileError if a directory does not have exactly one manifest.
    """
    if not path.is_dir():
        return path if path.name.endswith(MANIFEST_SUFFIX) else None
    found = sorted(path.glob("*" + MANIFEST_SUFFIX))
    if len(found) != 1:
        raise ImportedFileError(f"{path} has {len(found)} manifests of an append-only file; specify one by name")
    return found[0]


def parts(manifest: Path) -> list[Path]:
    """Return the files listed in a manifest, in load order. Raises ImportedFileError, OSError."""
    with manifest.open("rb") as file:
        text = file.read(MANIFEST_BYTES_MAX + 1)
    if len(text) > MANIFEST_BYTES_MAX:
        raise ImportedFileError(f"{manifest} is not a manifest: it has more than {MANIFEST_BYTES_MAX} bytes")
    base: list[str] = []
    increments: list[tuple[int, str]] = []
    for number, line in enumerate(text.splitlines(), 1):
        if not line.strip() or line.startswith(b"#"):
            continue
        name, sequence, kind = _manifest_line(manifest, number, line)
        if kind == "b":
            base.append(name)
        elif kind == "i":
            increments.append((sequence, name))
    if len(base) > 1 or not (base or increments):
        raise ImportedFileError(f"{manifest} names {len(base)} base files and {len(increments)} others")
    return [manifest.parent / name for name in (*base, *(name for _, name in sorted(increments)))]


def _manifest_line(manifest: Path, number: int, line: bytes) -> tuple[str, int, str]:
    try:
        argv = split_inline(line)
        fields = dict(zip(argv[::2], argv[1::2], strict=True))
        name, kind = fields[b"file"].decode(), fields[b"type"].decode()
        sequence = int(fields[b"seq"])
    except (ProtocolError, ValueError, KeyError) as error:
        raise ImportedFileError(f"{manifest}, line {number}: expected the fields file, seq and type") from error
    if "/" in name or kind not in {"b", "i", "h"}:
        raise ImportedFileError(f"{manifest}, line {number}: {name!r} of type {kind!r}")
    return name, sequence, kind
