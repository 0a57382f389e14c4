"""Completion and argument hints, derived from the command table."""

from __future__ import annotations

import importlib
import pkgutil
import re
import string
from collections.abc import Iterable
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Final

from prompt_toolkit.application import get_app
from prompt_toolkit.completion import CompleteEvent, Completer, Completion
from prompt_toolkit.document import Document
from prompt_toolkit.formatted_text import to_formatted_text
from prompt_toolkit.layout.processors import Processor, Transformation, TransformationInput

from raftkv.commands import registry
from raftkv.errors import ProtocolError
from raftkv.protocol.inline import split_inline

if TYPE_CHECKING:
    from raftkv.commands.registry import Command

LOCAL_COMMANDS: Final = {
    "HELP": "[command] -- describe a command, or list all",
    "EXIT": "-- leave the prompt",
    "CLEAR": "-- clear the screen",
}
"""Commands that the shell handles locally, with their hints."""

_KEYWORD: Final = re.compile(r"(?<![\w-])[A-Z][A-Z0-9-]+(?![\w-])")


@cache
def load_table() -> list[Command]:
    """Import the modules that declare commands, and return all commands sorted by name."""
    for package_name in ("raftkv.commands", "raftkv.server.commands"):
        package = importlib.import_module(package_name)
        for module in pkgutil.iter_modules(package.__path__, package_name + "."):
            importlib.import_module(module.name)
    return registry.all_commands()


def find(words: list[str]) -> tuple[Command, int] | None:
    """Return the command or subcommand that ``words`` starts with, and the number of words in its name."""
    load_table()
    command = registry.TABLE.get(words[0].upper().encode()) if words else None
    if command is None:
        return None
    if command.subcommands and len(words) > 1:
        sub = command.subcommands.get(words[1].upper().encode())
        if sub is not None:
            return sub, 2
    return command, 1


def split_syntax(syntax: str) -> list[str]:
    """Split a syntax string: ``"key value [NX | XX] [GET]"`` becomes ``["key", "value", "[NX | XX]", "[GET]"]``."""
    parts: list[str] = []
    depth, current = 0, ""
    for char in syntax:
        depth += (char in "[<") - (char in "]>")
        if char == " " and depth == 0:
            parts.append(current)
            current = ""
        else:
            current += char
    return [part for part in [*parts, current] if part]


def remaining(command: Command, given: list[str]) -> str:
    """Return the syntax that may follow the arguments ``given``: required arguments, then unused options."""
    parts = split_syntax(command.syntax)
    for word in given:
        keyword = word.upper()
        used = next((part for part in parts if part[0] == "[" and keyword in _KEYWORD.findall(part)), None)
        if used is not None:
            parts.remove(used)
        elif parts and parts[0][0] != "[":
            parts.pop(0)
    return " ".join(parts)


def split_partial(text: str) -> list[str]:
    """Split the text typed so far into words, tolerating an unclosed quote."""
    line = text.encode("utf-8", "surrogateescape")
    words = line.split()
    for closing in (b"", b'"', b"'"):
        with suppress(ProtocolError):
            words = split_inline(line + closing)
            break
    return [word.decode("utf-8", "replace") for word in words]


def hint_for(text: str) -> str:
    """Return the arguments that may follow ``text``, or an empty string while the command name is incomplete."""
    if not text.strip():
        return ""
    words = split_partial(text)
    found = find(words)
    if found is None:
        return LOCAL_COMMANDS.get(words[0].upper(), "") if len(words) == 1 else ""
    command, taken = found
    if not text.endswith(" ") and len(words) == taken and command.subcommands:
        return ""
    return remaining(command, words[taken:])


class CommandCompleter(Completer):
    """Completes command names, subcommands and option keywords, matching the letter case that the user types."""

    def get_completions(self, document: Document, complete_event: CompleteEvent) -> Iterable[Completion]:  # noqa: ARG002 -- prompt_toolkit's signature
        text = document.text_before_cursor
        words = split_partial(text)
        current = "" if not text or text[-1] in string.whitespace else words.pop()
        for name, meaning in self._choices(words):
            if name.startswith(current.upper()) and name != current.upper():
                shown = name.lower() if current.islower() else name
                yield Completion(shown, start_position=-len(current), display_meta=meaning)

    @staticmethod
    def _choices(words: list[str]) -> list[tuple[str, str]]:
        if not words or (len(words) == 1 and words[0].upper() == "HELP"):
            names = [(command.name, command.summary) for command in load_table()]
            return names if words else [*names, *LOCAL_COMMANDS.items()]
        found = find(words)
        if found is None:
            return []
        command, taken = found
        if command.subcommands and len(words) == 1:
            subs = {command.name: command.summary for command in command.subcommands.values()}
            return sorted(subs.items())
        left = remaining(command, words[taken:])
        return [(keyword, "") for keyword in dict.fromkeys(_KEYWORD.findall(left))]


class HintProcessor(Processor):
    """Shows the remaining arguments in grey after the input."""

    def apply_transformation(self, transformation_input: TransformationInput) -> Transformation:
        document = transformation_input.document
        fragments = transformation_input.fragments
        last_line = transformation_input.lineno == document.line_count - 1
        if get_app().is_done or not last_line or not document.is_cursor_at_the_end:
            return Transformation(fragments)  # an accepted line stays on the screen as it was typed
        hint = hint_for(document.text)
        space = "" if document.text.endswith(" ") or not hint else " "
        return Transformation([*fragments, *to_formatted_text([("class:hint", space + hint)])])


def describe(words: list[str]) -> str:
    """Return the output of ``help``: all commands by group, or the description of one command."""
    if not words:
        groups: dict[str, list[str]] = {}
        for item in load_table():
            groups.setdefault(item.group, []).append(item.name)
        return "\n".join(f"{group}: {' '.join(names)}" for group, names in sorted(groups.items()))
    found = find(words)
    if found is None:
        return f"unknown command {' '.join(words).upper()}; `help` lists all commands"
    command, _ = found
    lines = [
        f"{command.full_name} {command.syntax}".rstrip(),
        f"  {command.summary}",
        f"  group {command.group}, since {command.since}, {command.complexity}",
    ]
    subs = sorted({command.name for command in command.subcommands.values()})
    if subs:
        lines.append(f"  sub-commands: {' '.join(subs)}")
    return "\n".join(lines)
