"""How a subcommand reports a failure and exits."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

import typer

from raftkv.errors import RaftKVError


def fail(command: str, problem: Exception | str, code: int = 1) -> NoReturn:
    print(f"raftkv {command}: {problem.message if isinstance(problem, RaftKVError) else problem}", file=sys.stderr)
    raise typer.Exit(code) from None


@contextmanager
def exit_on_error(command: str, *also: type[Exception], code: int = 1) -> Iterator[None]:
    """Call :func:`fail` if the block raises RaftKVError or one of ``also``."""
    kinds: tuple[type[Exception], ...] = (RaftKVError, *also)
    try:
        yield
    except kinds as error:
        fail(command, error, code)
