"""A patch fails loudly when it no longer fits the product, and every patch of the tests still fits."""

from __future__ import annotations

import inspect
import multiprocessing
import subprocess
import sys
from dataclasses import dataclass
from importlib import import_module
from pathlib import Path
from types import ModuleType

import pytest

import chaos
from chaos.patches import NO_PATCH, Patch, inject
from chaos.trouble import FailingDisk, JumpingClock
from raftkv.admin.children import PYTHON

INJECTED = Path(__file__).parents[2] / "injected"
ARGUMENTS = {
    "address": "127.0.0.2",
    "ahead_ms": 1,
    "divisor": 2,
    "fails": True,
    "first_attempt_s": 1,
    "flag": "flag",
    "folder": "folder",
    "gate": "gate",
    "is_done": True,
    "minute_ms": 1,
    "least": 0,
    "module": "never_imported",
    "name": "LCS",
    "path": "path",
    "ports": [],
    "seconds": 1,
    "size": 1,
    "switch": "switch",
    "table": "table",
    "word": "word",
}
"""A value for each parameter of the functions in ``tests/injected``."""
NEEDS_PRELOADED_LIBRARY = {"activate_power_shim"}


def injected_functions():
    for path in sorted(INJECTED.glob("*.py")):
        module = import_module(f"tests.injected.{path.stem}")
        for name, function in inspect.getmembers(module, inspect.isfunction):
            if function.__module__ == module.__name__ and name[0] != "_" and name not in NEEDS_PRELOADED_LIBRARY:
                yield pytest.param(function, id=f"{path.stem}.{name}")


@pytest.mark.parametrize("function", list(injected_functions()))
def test_every_patch_of_the_tests_still_fits(function):
    """Some are used only by the soak tests."""
    parameters = inspect.signature(function).parameters.values()
    patch = Patch.of(function, *(ARGUMENTS[item.name] for item in parameters if item.kind is not item.VAR_POSITIONAL))
    child = multiprocessing.get_context("fork").Process(target=patch.apply)
    child.start()
    child.join()
    assert child.exitcode == 0


def append(path, text):
    with Path(path).open("a") as file:
        file.write(text)


def test_calls_survive_encoding_and_keep_their_order(tmp_path):
    path = tmp_path / "calls"
    patch = Patch.of(append, str(path), "a") + NO_PATCH + Patch.of(append, str(path), text="b")
    Patch.decode(patch.encode()).apply()
    assert path.read_text() == "ab"
    assert patch
    assert not NO_PATCH


def test_a_call_that_a_node_could_not_make_is_refused():
    with pytest.raises(TypeError, match="top level"):
        Patch.of(lambda: None)
    with pytest.raises(TypeError, match="text"):
        Patch.of(append, "path")
    with pytest.raises(TypeError, match="JSON"):
        Patch.of(append, "path", b"bytes")


@pytest.mark.parametrize(
    ("attribute", "replacement", "error"),
    [
        ("renamed", lambda _self, _value: None, AttributeError),
        ("store", lambda _self: None, TypeError),
        ("store", None, TypeError),
    ],
)
def test_a_replacement_that_does_not_fit_changes_nothing(attribute, replacement, error):
    class Target:
        def store(self, value): ...

    before = dict(vars(Target))
    with pytest.raises(error, match=attribute):
        inject(Target, attribute, replacement)
    assert vars(Target) == before


def test_a_field_of_a_frozen_object_is_replaced():
    @dataclass(frozen=True, slots=True)
    class Target:
        function: object

    target = Target(min)
    inject(target, "function", max)
    assert target.function is max


def test_a_function_is_also_replaced_where_it_was_imported(monkeypatch):
    def function(): ...
    def replacement(): ...

    defining, first, second = modules = [ModuleType(f"raftkv.sample{number}") for number in range(3)]
    function.__module__ = defining.__name__
    for module in modules:
        module.function = function
        monkeypatch.setitem(sys.modules, module.__name__, module)
    inject(first, "function", replacement)
    assert [module.function for module in modules] == [function, replacement, function]
    inject(defining, "function", replacement)
    assert defining.function is second.function is replacement


def run_patched(patch, tree):
    """Run the launcher on another version, which only prints its arguments, its clock and its chaos package."""
    for package in ("chaos", "raftkv", "raftkv/cli"):
        (tree / package).mkdir()
        (tree / package / "__init__.py").touch()
    main = "import chaos, sys, time\ndef main(): print(*sys.argv[1:], time.time(), chaos.__file__, sep='\\n')"
    (tree / "raftkv/cli/main.py").write_text(main)
    command = [*PYTHON, Path(chaos.__file__).with_name("patched_node.py"), patch.encode(), "server"]
    return subprocess.run(command, env={"PYTHONPATH": str(tree)}, capture_output=True, text=True, check=False)


def test_faults_reach_a_node_of_another_version(tmp_path):
    clock = JumpingClock(tmp_path / "clock")
    clock.set_offset(1e10)
    done = run_patched(FailingDisk(tmp_path / "disk").patch + clock.patch, tmp_path)
    assert done.returncode == 0, done.stderr
    word, now, package = done.stdout.splitlines()
    assert (word, package) == ("server", str(tmp_path / "chaos/__init__.py"))
    assert float(now) > 1e10


def test_a_node_does_not_start_if_its_patch_fails(tmp_path):
    done = run_patched(Patch.of(inject, "text", "renamed", 1), tmp_path)
    assert (done.returncode, done.stdout) == (1, "")
    assert "no attribute 'renamed'" in done.stderr
