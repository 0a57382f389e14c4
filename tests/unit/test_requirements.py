"""The lock files satisfy pyproject.toml, and changing either one triggers a reinstall."""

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
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
C_SOURCES = ["raftkv/fast/_fast.c", "raftkv/scripting/native/calls.h", "release/extension.py"]


def declared_requirements() -> list[Requirement]:
    extras = PROJECT["project"]["optional-dependencies"].values()
    texts = [
        *PROJECT["build-system"]["requires"],
        *PROJECT["project"]["dependencies"],
        *(item for extra in extras for item in extra),
    ]
    return [requirement for requirement in map(Requirement, texts) if requirement.name != "raftkv"]


def test_the_extra_all_names_every_run_time_extra() -> None:
    """One per line, which is the form that the Dockerfile reads."""
    extras = PROJECT["project"]["optional-dependencies"]
    assert sorted(extras["all"]) == sorted(f"raftkv[{name}]" for name in extras.keys() - {"all", "dev"})


def lines(file: str) -> list[str]:
    return [
        line for line in (ROOT / file).read_text(encoding="utf-8").splitlines() if not line.lstrip().startswith("#")
    ]


@pytest.mark.parametrize("file", FILES)
def test_every_requirement_has_a_version_that_fits(file: str) -> None:
    versions = {canonicalize_name(item.name): item.specifier for item in map(Requirement, lines(file))}
    unfit = []
    for wanted in declared_requirements():
        [pin] = versions.get(canonicalize_name(wanted.name), [None])
        if pin is None or pin.operator != "==" or not wanted.specifier.contains(pin.version):
            unfit.append(f"{wanted} ({pin})")
    assert not unfit, (
        f"{file} lacks {', '.join(unfit)}: run `make lock`, or `make lock UPGRADE=` to change nothing else"
    )


def test_the_lowest_versions_are_those_that_pyproject_allows() -> None:
    """`make lock UPGRADE=` keeps any pin that still fits, even after its lower bound was reduced."""
    pins = {canonicalize_name(item.name): next(iter(item.specifier)) for item in map(Requirement, lines(FILES[1]))}
    higher = [
        str(wanted)
        for wanted in declared_requirements()
        for bound in wanted.specifier
        if bound.operator == ">=" and Version(bound.version) != Version(pins[canonicalize_name(wanted.name)].version)
    ]
    assert not higher, (
        f"{FILES[1]} has newer ones than {', '.join(higher)}: delete these there, and `make lock UPGRADE=`"
    )


@pytest.mark.parametrize("file", [*FILES, *FRAMEWORKS])
def test_lock_files_contain_no_urls_or_options(file: str) -> None:
    assert not [line for line in lines(file) if "/" in line or line.startswith("-")], (
        "a lock file must work with any package index"
    )


@pytest.mark.parametrize("changed", ["pyproject.toml", "requirements/locked.txt", *C_SOURCES])
def test_changed_inputs_trigger_a_reinstall(tmp_path: Path, changed: str) -> None:
    stamp = tmp_path / ".installed"
    stamp.touch()
    ask = ["make", "--question", f"VENV={tmp_path}", str(stamp)]
    # `make lowest` also runs this test, and would pass its own LOCK down through these variables.
    env = {name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "MFLAGS", "MAKEOVERRIDES")}
    assert subprocess.run(ask, cwd=ROOT, env=env, check=False).returncode == 0
    assert subprocess.run([*ask, f"--what-if={changed}"], cwd=ROOT, env=env, check=False).returncode == 1


def test_every_lua_file_is_package_data() -> None:
    """An editable install finds them anyway, so only a wheel would lack one."""
    declared = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["package-data"]
    patterns = [f"{package.replace('.', '/')}/{name}" for package, names in declared.items() for name in names]
    assert {*ROOT.glob("raftkv/**/*.lua")} <= {path for pattern in patterns for path in ROOT.glob(pattern)}
