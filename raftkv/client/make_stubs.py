"""Generates ``stubs.pyi``, the type stubs of the asyncio and pipeline methods, from the blocking methods.

Run ``python -m raftkv.client.make_stubs`` after changing a command method.
"""

from __future__ import annotations

import ast
import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftkv.client.commands import Commands
from raftkv.client.commands.caller import Caller

TARGET: Final = Path(__file__).with_name("stubs.pyi")
_HEAD: Final = """\
# Generated from raftkv/client/commands by raftkv/client/make_stubs.py. Do not edit.
# ruff: noqa: A002, ASYNC109 -- redis-py's names for arguments
# fmt: off
import builtins
from collections.abc import Mapping, Sequence
from datetime import datetime
from enum import Enum
from typing import Any, Generic, Literal, Self, overload

from raftkv.client.commands.branches import Branch, BranchChange, MergeResult, MergeStrategy
from raftkv.client.commands.caller import T
from raftkv.client.commands.documents import HasJson
from raftkv.client.commands.history import HistoryRule, Point, RevertResult, Version
from raftkv.client.commands.hooks import Hook, HookFailure, Phase
from raftkv.client.commands.lists import End
from raftkv.client.commands.plugins import Plugin
from raftkv.client.commands.probabilistic import HasProbabilistic
from raftkv.client.commands.schemas import Schema, Violation
from raftkv.client.commands.search import HasSearch
from raftkv.client.commands.timeseries import HasTimeSeries
from raftkv.client.commands.vectors import HasVectorSets
from raftkv.client.commands.zranges import Aggregate
from raftkv.client.conversion import Duration, Shape, Timestamp, Word, Words
"""
_CALL: Final = "    def _call(self, *words: Word, shape: Shape | None = None) -> Any: ..."


def render() -> str:
    """Return the contents of ``stubs.pyi``."""
    methods = list(_methods())
    overloaded = {name for is_overload, name, _, _ in methods if is_overload}
    awaited = [
        "    @overload\n" * is_overload + f"    async def {name}({arguments}) -> {result}: ..."
        for is_overload, name, arguments, result in methods
        if is_overload or name not in overloaded
    ]
    queued = [
        f"    def {name}({arguments}) -> Self: ..." for is_overload, name, arguments, _ in methods if not is_overload
    ]
    return "\n".join(
        [
            _HEAD,
            "class AsyncCommands(HasJson, HasProbabilistic, HasSearch, HasTimeSeries, HasVectorSets, Generic[T]):",
            _CALL,
            *awaited,
            "",
            "class PipelineCommands(HasJson, HasProbabilistic, HasSearch, HasTimeSeries, HasVectorSets, Generic[T]):",
            _CALL,
            *queued,
            "",
        ]
    )


def _methods() -> Iterator[tuple[bool, str, str, str]]:
    """Yield (is overload, name, arguments, return type) for every public method of every command group."""
    for group in Commands.__mro__:
        if not issubclass(group, Caller) or group in {Commands, Caller}:
            continue
        for node in ast.parse(inspect.getsource(group)).body[0].body:  # type: ignore[attr-defined]  # a class has a body
            if isinstance(node, ast.FunctionDef) and not node.name.startswith("_"):
                assert node.returns is not None
                is_overload = any(ast.unparse(item) == "overload" for item in node.decorator_list)
                yield is_overload, node.name, _plain(ast.unparse(node.args)), _plain(ast.unparse(node.returns))


def _plain(text: str) -> str:
    """Adapt source text for the stub file: use double quotes, and write the type ``set`` as ``builtins.set``, because
    the client's ``set`` method would shadow it.
    """
    return re.sub(r"\bset\[", "builtins.set[", text.replace("'", '"'))


if __name__ == "__main__":
    TARGET.write_text(render(), encoding="utf-8")
