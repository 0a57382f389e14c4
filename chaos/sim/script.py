"""Golden scripts: hand-written schedules that run on the production code, stored with their expected output.

    python -m chaos.sim.script FILE...            run, and show where the output differs from the file
    python -m chaos.sim.script --rewrite FILE...  write the actual output into the files
    python -m chaos.sim.script --verbs            list the available verbs

A script is a text file. Lines that begin with ``#`` are comments. A block is one or more commands, a line ``----``, and
the expected output, up to an empty line::

    campaign n1
    deliver n1->n2
    ----
    n1 -> n2 pre-vote term 2 last 5/1
    n1 => n2 pre-vote term 2 last 5/1
      n2 -> n1 pre-vote-granted term 2

``n1 -> n2`` is a message that n1 sends, and ``n1 => n2`` a message that arrives, with its effects indented below it.
Other lines show a node's new state, a reply to a client, or ``VIOLATION`` with the broken safety property
(:mod:`chaos.sim.checkers.invariants`). ``5/1`` means log entry 5, of term 1.

Nothing happens on its own. A message stays in flight until the script delivers or drops it, and clocks stand still
until ``advance`` or another verb moves them. Syncs complete immediately unless the disk is stalled. Every log begins
with the entry 1/0, which the Raft library (pysyncobj) creates. The verb ``cluster`` starts the nodes but elects no
leader.

Verbs that select messages (``deliver``, ``drop``, ``hold``, ``duplicate``) take, in any order, a direction (``n1->n2``,
``n1,n3->*``), a kind (``append-entries``, ``vote``), and ``nth=2`` for the second match or ``last``. Without a filter
they select all messages. Messages that ``hold`` has delayed are selected only with the word ``held``. An empty
selection is an error.
"""

from __future__ import annotations

import argparse
import difflib
import inspect
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from chaos.sim.scripted.verbs import VERBS, Arguments, Script, ScriptError
from chaos.sim.simulation import pinned

RULE: Final = "----"
NOTE_LINES: Final = 60
"""How many lines of preceding output accompany an error."""


@dataclass(slots=True)
class Block:
    """Commands and their expected output. ``text`` holds the preceding comments and empty lines."""

    text: list[str]
    commands: list[str]
    outcome: list[str]
    line: int


def parse(text: str) -> tuple[list[Block], list[str]]:
    """Parse a script into its blocks and the lines after the last block."""
    blocks: list[Block] = []
    before: list[str] = []
    lines = enumerate(text.splitlines(), 1)
    for number, line in lines:
        if not line.strip() or line.startswith("#"):
            before.append(line)
            continue
        blocks.append(Block(before, [line], [], number))
        before = []
        if _until(lines, blocks[-1].commands, RULE):
            _until(lines, blocks[-1].outcome, "")
    return blocks, before


def _until(lines: Iterator[tuple[int, str]], into: list[str], end: str) -> bool:
    """Append lines to ``into`` until ``end``. Return False if an empty line or the end of the file comes first."""
    for _, line in lines:
        if line in (end, ""):
            return line == end
        into.append(line)
    return False


def play(script: Script, block: Block) -> list[str]:
    """Run a block's commands and return their output. Raises ScriptError."""
    lines: list[str] = []
    for command in block.commands:
        if len(block.commands) > 1:
            lines.append(f"> {command}")
        name, *rest = command.split()
        function = VERBS.get(name)
        if function is None:
            raise ScriptError(f"line {block.line}: no verb {name!r}; there are {', '.join(sorted(VERBS))}")
        options = dict(word.split("=", 1) for word in rest if "=" in word)
        arguments = Arguments([word for word in rest if "=" not in word], options)
        try:
            printed = function(script, arguments)
        except (ScriptError, ValueError, KeyError, IndexError) as error:
            raise ScriptError(f"line {block.line}: {command}: {error}") from error
        lines += (script.stage.report() if printed is None else printed) or ["(nothing)"]
    return lines


def prepared(stack: ExitStack) -> Script:
    """Return a fresh context in which to run a golden script. Closing ``stack`` undoes the global patches that the
    context made.
    """
    stack.enter_context(pinned())
    return Script(stack)


def played(text: str) -> str:
    """Run a golden script. Return the script's text, with each block's expected output replaced by the actual output.
    Raises ScriptError.
    """
    blocks, rest = parse(text)
    lines: list[str] = []
    with ExitStack() as stack:
        script = prepared(stack)
        for block in blocks:
            try:
                lines += [*block.text, *block.commands, RULE, *play(script, block), ""]
            except ScriptError as error:
                error.add_note("\n".join(lines[-NOTE_LINES:]))
                raise
    return "\n".join([*lines[:-1], "", *rest]).rstrip("\n") + "\n"


def difference(path: Path) -> str:
    """Run the golden script at ``path``, and return a diff between its expected and actual output (empty if they
    agree). Raises ScriptError.
    """
    text = path.read_text(encoding="utf-8")
    now = played(text)
    return "\n".join(difflib.unified_diff(text.splitlines(), now.splitlines(), str(path), "played now", lineterm=""))


def main(argv: list[str] | None = None) -> int:
    """Run the command line described in the module docstring."""
    parser = argparse.ArgumentParser(prog="python -m chaos.sim.script", description="Run golden scripts.")
    parser.add_argument("files", nargs="*", type=Path)
    parser.add_argument("--rewrite", action="store_true", help="write the outcome into the files")
    parser.add_argument("--verbs", action="store_true", help="list the available verbs")
    options = parser.parse_args(argv)
    if options.verbs:
        print("\n".join(inspect.cleandoc(function.__doc__ or "") for function in VERBS.values()))
    changed = 0
    for path in options.files:
        try:
            found = difference(path)
            if options.rewrite:
                path.write_text(played(path.read_text(encoding="utf-8")), encoding="utf-8")
        except ScriptError as error:
            found = "\n".join([*error.__notes__, f"{path}: {error}"])
        changed += bool(found)
        print(found or f"{path}: as written")
    return int(bool(changed) and not options.rewrite)


if __name__ == "__main__":
    sys.exit(main())
