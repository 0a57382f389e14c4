"""The lock holds for what pyproject.toml asks for, and a change of either installs anew."""

from __future__ import annotations

import os
import subprocess
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).parents[2]
FILES = ("requirements/locked.txt", "requirements/lowest.txt")
FRAMEWORKS = sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob("requirements/frameworks/*.txt"))
C_SOURCES = sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob("raftkv/fast/*.c"))


def asked_for() -> list[Requirement]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
    extras = project["project"]["optional-dependencies"].values()
    texts = [
        *project["build-system"]["requires"],
        *project["project"]["dependencies"],
        *(one for extra in extras for one in extra),
    ]
    return [Requirement(text) for text in texts]


def lines(file: str) -> list[str]:
    return [
        line for line in (ROOT / file).read_text(encoding="utf-8").splitlines() if not line.lstrip().startswith("#")
    ]


@pytest.mark.parametrize("file", FILES)
def test_every_requirement_has_a_version_that_fits(file: str) -> None:
    versions = {canonicalize_name(one.name): one.specifier for one in map(Requirement, lines(file))}
    unfit = []
    for wanted in asked_for():
        [pin] = versions.get(canonicalize_name(wanted.name), [None])
        if pin is None or pin.operator != "==" or not wanted.specifier.contains(pin.version):
            unfit.append(f"{wanted} ({pin})")
    assert not unfit, (
        f"{file} lacks {', '.join(unfit)}: run `make lock`, or `make lock UPGRADE=` to change nothing else"
    )


def test_the_lowest_versions_are_those_that_pyproject_allows() -> None:
    """`make lock UPGRADE=` keeps a pin that still fits, also when its bound has come down."""
    pins = {canonicalize_name(one.name): next(iter(one.specifier)) for one in map(Requirement, lines(FILES[1]))}
    higher = [
        str(wanted)
        for wanted in asked_for()
        for bound in wanted.specifier
        if bound.operator == ">=" and Version(bound.version) != Version(pins[canonicalize_name(wanted.name)].version)
    ]
    assert not higher, (
        f"{FILES[1]} has newer ones than {', '.join(higher)}: delete these there, and `make lock UPGRADE=`"
    )


@pytest.mark.parametrize("file", [*FILES, *FRAMEWORKS])
def test_a_lock_names_no_place(file: str) -> None:
    assert not [line for line in lines(file) if "/" in line or line.startswith("-")], (
        "everybody has an index of his own"
    )


@pytest.mark.parametrize("changed", ["pyproject.toml", "requirements/locked.txt", *C_SOURCES])
def test_what_changes_the_installation_is_installed_anew(tmp_path: Path, changed: str) -> None:
    stamp = tmp_path / ".installed"
    stamp.touch()
    ask = ["make", "--question", f"VENV={tmp_path}", str(stamp)]
    # `make lowest` runs this test, too, and would pass on its own LOCK.
    env = {name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "MFLAGS", "MAKEOVERRIDES")}
    assert subprocess.run(ask, cwd=ROOT, env=env, check=False).returncode == 0
    assert subprocess.run([*ask, f"--what-if={changed}"], cwd=ROOT, env=env, check=False).returncode == 1
