"""Fuzzes the C extension under AddressSanitizer and UndefinedBehaviorSanitizer, which abort on an invalid access.

Runs only in ``make soak``, for RAFTKV_FUZZ_SECONDS (default: 30 times the scale) of CPU time.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.repetition import scaled

ROOT = Path(__file__).resolve().parents[3]
SECONDS = int(os.environ.get("RAFTKV_FUZZ_SECONDS", scaled(30)))
FLAGS = [
    "-std=c11",
    "-O1",
    "-g",
    "-shared",
    "-fPIC",
    "-fno-omit-frame-pointer",
    "-fsanitize=address,undefined",
    "-fno-sanitize-recover=all",
]


def library(name):
    """Return the path of a library that ships with gcc, or skip the test."""
    found = subprocess.run(
        ["gcc", f"-print-file-name={name}"], capture_output=True, text=True, check=True
    ).stdout.strip()
    if not Path(found).is_absolute():
        pytest.skip(f"gcc is here without {name}")
    return found


@pytest.mark.soak
def test_fuzzing_finds_no_invalid_memory_access(tmp_path):
    if shutil.which("gcc") is None:
        pytest.skip("no gcc is here")
    preloaded = library("libasan.so")
    # Build the sanitized extension in a copy of the package that comes first on the import path.
    copied = tmp_path / "raftkv" / "fast"
    shutil.copytree(ROOT / "raftkv", tmp_path / "raftkv", ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    built = copied / f"_fast{sysconfig.get_config_var('EXT_SUFFIX')}"
    includes = f"-I{sysconfig.get_path('include')}"
    subprocess.run(["gcc", *FLAGS, includes, str(copied / "_fast.c"), "-o", str(built)], check=True)
    code = f"""
import sys
sys.path[:0] = [{str(tmp_path)!r}, {str(ROOT)!r}]
from raftkv.fast import _fast
from tests.unit.fast.fast_twins import main
assert _fast.__file__ == {str(built)!r}
main({SECONDS}, {os.getpid()})
"""
    played = subprocess.run(
        [sys.executable, "-c", code],
        env={
            "LD_PRELOAD": preloaded,
            "ASAN_OPTIONS": "detect_leaks=0",
            "UBSAN_OPTIONS": "print_stacktrace=1",
            "PYTHONMALLOC": "malloc",
            "PATH": os.environ["PATH"],
        },
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=False,
    )
    assert played.returncode == 0, played.stdout[-2000:] + played.stderr[-10_000:]
    assert "rounds" in played.stdout
