"""Applies a log with whichever raftkv is on the import path, for :mod:`chaos.fuzz.processes`.

This program may use only names that exist in every release since cluster version 3. Input and output are JSON.
"""

from __future__ import annotations

import json
import logging
import sys
from collections.abc import Iterable, Iterator
from enum import Enum
from typing import Any

import raftkv.server.commands  # noqa: F401 -- registers a few more data commands
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode


def _text(result: Any) -> str:
    if type(result) is list:  # of a pipeline, or of a forwarded batch
        return " ".join(map(_text, result))
    return repr(result if isinstance(result, tuple | Enum) else encode(result, 3))


def outcomes(log: Iterable[tuple[int, bytes]]) -> Iterator[list[str]]:
    """Apply the log to a new state machine. For each entry, yield the state's digest after the entry, followed by the
    result of each request in the entry.
    """
    machine = StateMachine()
    for index, entry in log:
        results = machine.apply(index, entry)
        yield [machine.digest()[0], *map(_text, results)]


def main() -> None:
    """Apply the log on standard input, and print as JSON the digest and results of each entry, and the entries that
    raised an exception.

    An entry that raises is removed, and the remaining log is applied again from the start.
    """
    logging.disable()
    log = [(index, bytes.fromhex(entry)) for index, entry in json.load(sys.stdin)]
    halts: list[tuple[int, str]] = []
    while True:
        found: list[list[str]] = []
        try:
            found.extend(outcomes(log))
            break
        except Exception as error:  # noqa: BLE001 -- a node would halt on any exception here
            halts.append((log.pop(len(found))[0], repr(error)))
    json.dump([found, halts], sys.stdout)


if __name__ == "__main__":
    main()
