"""Stored inputs for the tests that prove that a checker detects an injected bug.

Such a test injects its bug with ``monkeypatch`` and calls the fixture ``finds``, which gives it two variants:

* ``stored`` replays a shrunk failing input from ``inputs/``, so it does not depend on what a seed generates today.
* ``search`` is a soak test. It shows that the generator still finds the bug within a bounded number of seeds.

To write the input of a new test, or to replace one that no longer fails, run::

    REWRITE_INPUTS=1 pytest tests/simulation/test_guards.py

That leaves the inputs that still work alone. An input is a list of calls with literal arguments, which are parsed and
never executed. The engines in :mod:`tests.simulation.engines` give them their meaning.
"""

from __future__ import annotations

import ast
import os
import re
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from chaos.fuzz.shrink import shrink

INPUTS = Path(__file__).parent / "inputs"
REWRITE = "REWRITE_INPUTS"

Expected = str | Collection[str] | re.Pattern[str]
"""A kind of failure, several kinds, or a pattern to search for in ``kind: details``."""


class Line(NamedTuple):
    """One line of an input."""

    name: str
    args: tuple[Any, ...]
    options: dict[str, Any]

    def __str__(self) -> str:
        words = [*map(repr, self.args), *(f"{name}={value!r}" for name, value in self.options.items())]
        return f"{self.name}({', '.join(words)})"


def line(name: str, /, *args: Any, **options: Any) -> Line:
    return Line(name, args, options)


def parse(text: str) -> list[Line]:
    calls = (statement.value for statement in ast.parse(text).body)
    return [
        Line(
            call.func.id,
            tuple(map(ast.literal_eval, call.args)),
            {option.arg: ast.literal_eval(option.value) for option in call.keywords},
        )
        for call in calls
    ]


class Engine:
    """Generates, runs and shrinks inputs. A failure is ``kind: details``, or empty if the input passes."""

    seeds: Iterable[int]
    """The seeds that a search may try."""
    shrink_runs = 200
    is_cheap = True
    """Whether the default test can afford a second run, without the bug. The soak test always makes that run."""

    def attempt(self, seed: int) -> tuple[str, list[Line]]:
        """Generate and run an input. Return its failure and the input."""
        raise NotImplementedError

    def failure(self, lines: list[Line]) -> str:
        raise NotImplementedError

    def failure_without_bug(self, lines: list[Line]) -> str:
        """Run an input after the test's patches have been undone."""
        return self.failure(lines)

    def shrink(self, lines: list[Line], fails: Callable[[list[Line]], bool]) -> list[Line]:
        """Return a smaller input that still fails. The first line, which holds the parameters, stays."""

        def only(numbers: list[int]) -> list[Line]:
            return [lines[number] for number in (0, *numbers)]

        return only(shrink(len(lines) - 1, lambda numbers: fails(only(numbers)), self.shrink_runs))


def path_of(test: pytest.Function) -> Path:
    """Return the file of a test: its module is the folder, and its name and parameters are the file name."""
    parameters = re.sub(r"^(stored|search)-?", "", test.callspec.id)
    name = re.sub(r"[^a-z0-9]+", "-", f"{test.originalname.removeprefix('test_')} {parameters}".lower()).strip("-")
    return INPUTS / test.path.stem.removeprefix("test_") / f"{name}.txt"


def is_expected(failure: str, expected: Expected) -> bool:
    if isinstance(expected, re.Pattern):
        return bool(expected.search(failure))
    return failure.partition(":")[0] in ({expected} if isinstance(expected, str) else expected)


def check_replay(path: Path, remove_bug: Callable[[], None], engine: Engine, expected: Expected) -> None:
    """Assert that the input in ``path`` fails as expected, and, if that is cheap, that it passes without the bug."""
    failure = engine.failure(_read(path)) if path.exists() else ""
    if not is_expected(failure, expected):
        if not os.environ.get(REWRITE):
            outcome = f"fails with {failure!r}" if failure else "passes" if path.exists() else "is missing"
            pytest.fail(
                f"{path.name} should fail with {expected}, but {outcome}. Run this test with {REWRITE}=1 to search "
                "for a new input. If that finds none, the checker no longer detects the bug."
            )
        _rewrite(path, engine, expected)
    elif not engine.is_cheap:
        return
    _check_passes(path, remove_bug, engine)


def check_search(path: Path, remove_bug: Callable[[], None], engine: Engine, expected: Expected) -> None:
    """Assert that some seed fails as expected, and that the input in ``path`` passes without the bug."""
    _search(engine, expected, lambda _lines: True)
    _check_passes(path, remove_bug, engine)


def _read(path: Path) -> list[Line]:
    return parse(path.read_text("utf-8"))


def _check_passes(path: Path, remove_bug: Callable[[], None], engine: Engine) -> None:
    remove_bug()
    failure = engine.failure_without_bug(_read(path))
    assert not failure, f"{path.name} also fails without the injected bug: {failure}"


def _search(engine: Engine, expected: Expected, is_usable: Callable[[list[Line]], bool]) -> list[Line]:
    others = set()
    for seed in engine.seeds:
        failure, lines = engine.attempt(seed)
        if is_expected(failure, expected) and is_usable(lines):
            return lines
        others.add(failure.partition(":")[0])
    pytest.fail(f"no seed of {engine.seeds} fails with {expected}; other failures: {sorted(others - {''})}")


def _rewrite(path: Path, engine: Engine, expected: Expected) -> None:
    failures = []

    def fails(lines: list[Line]) -> bool:
        failure = engine.failure(lines)
        if is_expected(failure, expected):
            failures.append(failure)
        return is_expected(failure, expected)

    lines = engine.shrink(_search(engine, expected, fails), fails)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("\n".join([f"# Fails with: {failures[-1].partition(':')[0]}", *map(str, lines), ""]), "utf-8")
