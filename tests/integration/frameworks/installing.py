"""Installs the frameworks under build/frameworks on first use. A failed installation fails the framework's tests."""

from __future__ import annotations

import fcntl
import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).parents[3]
PROGRAMS: Final = Path(__file__).parent / "programs"
PINS: Final = ROOT / "requirements" / "frameworks"
BUILD: Final = ROOT / "build" / "frameworks"
GO_REDIS_PARSER: Final = Path("/usr/share/gocode/src/gopkg.in/redis.v5/parser.go")
WITHIN_S: Final = 1800


def _run(*args: str | Path) -> None:
    env = os.environ | {"PYTHON": sys.executable}
    done = subprocess.run(["nice", *args], env=env, capture_output=True, text=True, timeout=WITHIN_S, check=False)
    assert done.returncode == 0, f"{args}:\n{done.stdout}{done.stderr}"


@contextmanager
def _install_lock() -> Iterator[None]:
    """Hold a file lock, so that only one pytest-xdist worker installs at a time."""
    BUILD.mkdir(parents=True, exist_ok=True)
    with (BUILD / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def environment(major: int) -> Path:
    """Return the ``bin`` directory of a virtualenv with that major version of redis-py and its pinned frameworks."""
    pins, home = PINS / f"redis-{major}.txt", BUILD / f"redis-{major}"
    stamp = home / pins.name
    with _install_lock():
        if not stamp.exists() or stamp.read_bytes() != pins.read_bytes():
            _run(sys.executable, "-m", "venv", "--clear", "--without-pip", home)
            _run(sys.executable, "-m", "pip", "--python", home / "bin" / "python", "install", "--no-deps", "-r", pins)
            stamp.write_bytes(pins.read_bytes())
    return home / "bin"


def source_distribution(package: str, release: str) -> Path:
    """Return the unpacked source distribution of a package, which holds its test suite."""
    home = BUILD / "sources" / f"{package.replace('-', '_')}-{release}"
    with _install_lock():
        if not home.exists():
            options = "--no-deps", "--no-binary", package, "--dest", home.parent
            _run(sys.executable, "-m", "pip", "download", *options, f"{package}=={release}")
            _run("tar", "-xzf", f"{home}.tar.gz", "--no-same-owner", "-C", home.parent)
    return home


def redis_py_source() -> Path:
    return source_distribution("redis", metadata.version("redis"))


def pinned(major: int) -> dict[str, str]:
    """Return the release of each package in the virtualenv with that major version of redis-py."""
    return dict(re.findall(r"^(\S+)==(\S+)", (PINS / f"redis-{major}.txt").read_text(), re.MULTILINE))


@cache
def debian_packages() -> None:
    with _install_lock():
        _run(ROOT / "tests" / "setup" / "system-packages.sh", "--frameworks")


def _go_redis_overlay() -> Path:
    """Return a Go build overlay in which go-redis skips the fields that Redis 7 added to CLUSTER SLOTS and COMMAND.

    Debian's release predates them, so its cluster client could not connect to Redis 7 either. Its routing is unchanged.
    """
    source = GO_REDIS_PARSER.read_text()
    skip = "for ; n > %d; n-- {\nif _, err := rd.ReadReply(sliceParser); err != nil {\nreturn nil, err\n}\n}\n"
    for old, new in (
        ("n != 2 && n != 3", "n < 2"),
        ("\t\t\tif n == 3 {", "if n >= 3 {"),
        ("nodes[j].Id = id\n", "nodes[j].Id = id\n" + skip % 3),
        ("n != 6", "n < 6"),
        ("cmd.StepCount = int8(stepCount)\n", "cmd.StepCount = int8(stepCount)\n" + skip % 6),
    ):
        assert source.count(old) == 1, old
        source = source.replace(old, new)
    (parser := BUILD / "go-redis-parser.go").write_text(source)
    (overlay := BUILD / "go-overlay.json").write_text(json.dumps({"Replace": {str(GO_REDIS_PARSER): str(parser)}}))
    return overlay


@cache
def command(source: str, major: int = 8) -> tuple[str | Path, ...]:
    """Build a program from programs/ and return its command line. ``major`` selects the redis-py version."""
    path = PROGRAMS / source
    if path.suffix == ".py":
        return environment(major) / "python", path
    debian_packages()
    with _install_lock():
        if path.suffix == ".c":
            _run("gcc", "-Wall", "-Werror", "-o", BUILD / path.stem, path, "-lhiredis")
            return (BUILD / path.stem,)
        if path.suffix == ".go":
            go = "env", "GOPATH=/usr/share/gocode", "GO111MODULE=off", "go"
            _run(*go, "build", "-overlay", _go_redis_overlay(), "-o", BUILD / path.stem, path)
            return (BUILD / path.stem,)
        if path.suffix == ".rs":
            manifest = path.with_name("Cargo.toml")
            _run("cargo", "build", "--locked", "-j1", "--manifest-path", manifest, "--target-dir", BUILD / "rust")
            return (BUILD / "rust" / "debug" / path.stem,)
    if path.suffix == ".js":  # a Node.js that is not Debian's does not look among Debian's modules
        return "env", "NODE_PATH=/usr/share/nodejs", "node", path
    return {".rb": "ruby", ".php": "php"}[path.suffix], path
