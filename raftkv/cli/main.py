"""Entry point of ``raftkv``.

A node is a long-lived process, so ``raftkv server`` bypasses typer when its arguments are only settings: importing
typer would cost each node 13 MiB and half a second of startup. Everything else, including ``--help`` and usage errors,
is handled by :mod:`raftkv.cli.app`.
"""

from __future__ import annotations

import codecs
import errno
import os
import sys
from io import TextIOWrapper
from typing import Final

from raftkv.cli import server
from raftkv.errors import ConfigError

EXIT_OUTPUT: Final = 74
"""Standard output could not be written (EX_IOERR of sysexits.h)."""


def _encode_leniently(error: UnicodeError) -> tuple[str | bytes, int]:
    """Handle an encoding error on stdout: restore the raw bytes of non-UTF-8 paths, and print ``?`` for the rest."""
    assert isinstance(error, UnicodeEncodeError)
    text = error.object[error.start : error.end]
    return b"".join(bytes((ord(item) - 0xDC00,)) if "\udc80" <= item <= "\udcff" else b"?" for item in text), error.end


def main() -> None:
    """Run the command that the process was started with. Exits with its code."""
    if isinstance(sys.stdout, TextIOWrapper) and sys.stdout.errors == "strict":
        codecs.register_error("raftkv", _encode_leniently)
        sys.stdout.reconfigure(errors="raftkv")
    try:
        try:
            _run(sys.argv[1:])
        finally:
            if sys.stdout:  # None if stdout is closed
                sys.stdout.flush()  # report a write error here; the interpreter would ignore it at exit
    except ConfigError as error:
        print(f"raftkv: {error.message}", file=sys.stderr)
        sys.exit(server.EXIT_CONFIG)
    except BrokenPipeError:  # `raftkv cli ... | head`: the reader has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)
    except OSError as error:  # `raftkv snapshot dump ... > FILE` on a full disk
        if error.filename is not None or error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EIO):
            raise
        # Discard the output that is still buffered, because it cannot be written either.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        print(f"raftkv: the output cannot be written and is incomplete: {error.strerror}", file=sys.stderr)
        sys.exit(EXIT_OUTPUT)


def _run(args: list[str]) -> None:
    try:
        import raftkv.platform  # noqa: F401 -- it refuses Windows, before a command imports what only Unix has
    except ImportError as error:
        raise ConfigError(error.msg) from None
    if args[:1] == ["server"]:
        given = server.parse_flags(args[1:])
        if given is not None:
            sys.exit(server.serve(given))
    from raftkv.cli.app import app

    app()
