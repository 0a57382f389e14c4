"""CPU time to read and check a register history in EDN and in JSON lines: ``python -m benchmarks.histories [EVENTS]``."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator

from chaos import history, jepsen
from chaos.checkers.models import check_history, overall_validity


def _events(count: int) -> Iterator[tuple[int, int, str, str, int | None]]:
    """Yield time, process, type, action and value: each write is followed by a read."""
    for number in range(count):
        action, kind = "read" if number & 2 else "write", "ok" if number & 1 else "invoke"
        yield number, number // 2 % 5, kind, action, None if (action, kind) == ("read", "invoke") else number // 4


def _edn(count: int) -> str:
    return "".join(
        f"{{:index {at}, :time {at}000, :type :{kind}, :process {process}, :f :{action}, "
        f":value {'nil' if value is None else value}}}\n"
        for at, process, kind, action, value in _events(count)
    )


def _json(count: int) -> str:
    names, fixed = ("time", "process", "type", "action", "value"), {"model": "register", "key": "k"}
    return "".join(json.dumps(dict(zip(names, event, strict=True)) | fixed) + "\n" for event in _events(count))


def main(count: int) -> None:
    """Print one line for each format."""
    for name, write in (("EDN", _edn), ("JSON lines", _json)):
        text = write(count)
        began = time.process_time()
        operations = jepsen.operations(text) if write is _edn else history.parse(text, strict=True)
        read = time.process_time()
        verdict = overall_validity(check_history(operations))
        print(
            f"{name}: {count:,} events, read {read - began:.1f} s, check {time.process_time() - read:.1f} s, {verdict}"
        )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000)
