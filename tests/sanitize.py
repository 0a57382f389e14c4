"""``make sanitize``: tests and fuzzes the C extension under AddressSanitizer and UndefinedBehaviorSanitizer.

The extension is built in a copy of the packages that comes first on the import path, so the normal build stays as it
is. The first invalid access aborts the run with a stack trace.
"""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.repetition import scaled

ROOT = Path(__file__).resolve().parents[1]
BUILD = ROOT / "build" / "sanitize"
SETUPTOOLS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]
[EXTENSION] = SETUPTOOLS["ext-modules"]
BUILT = BUILD / (EXTENSION["name"].replace(".", "/") + sysconfig.get_config_var("EXT_SUFFIX"))
FLAGS = ["-O1", "-g", "-fno-omit-frame-pointer", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
TESTS = [
    "tests/unit/fast",
    "tests/unit/scripting",
    "tests/unit/protocol",
    "tests/unit/consensus/test_messages.py",
    "tests/unit/store/test_cold.py",
    "tests/unit/store/test_key_filter.py",
    "tests/unit/store/test_keyspace.py",
    "tests/unit/store/test_lazy_free.py",
    "tests/unit/store/test_sealed_blocks.py",
    "tests/unit/store/test_sharing.py",
    "tests/unit/store/test_spilling.py",
    "tests/unit/machine/test_cold_keys.py",
    "tests/unit/machine/test_field_expiry.py",
    "tests/unit/commands/test_bitmaps.py",
    "tests/unit/commands/test_cold_values.py",
    "tests/unit/commands/test_expiry.py",
    "tests/unit/commands/test_streams.py",
    "tests/unit/commands/test_timeseries.py",
]
FUZZ_S = 30
FUZZ_COMMANDS = 40_000
TIERED_COMMANDS = 2000
"""The fuzzer's default modes have no cold values, and the mode that has them is much slower."""


def run(*words, env=None):
    print(shlex.join(map(str, words)), flush=True)
    if status := subprocess.run(words, cwd=ROOT, env=env, check=False).returncode:
        sys.exit(f"sanitize: the last command failed with status {status}")


def compile_file(source):
    include, output = sysconfig.get_path("include"), source.with_suffix(".o")
    flags = ["-fPIC", *EXTENSION["extra-compile-args"], *FLAGS, "-Werror=implicit-function-declaration"]
    subprocess.run(["gcc", *flags, f"-I{include}", "-c", source, "-o", output], check=True)
    return output


def build():
    shutil.rmtree(BUILD, ignore_errors=True)
    for pattern in SETUPTOOLS["packages"]["find"]["include"]:
        package = pattern.removesuffix("*")
        shutil.copytree(ROOT / package, BUILD / package, ignore=shutil.ignore_patterns("*.so", "__pycache__"))
    with ThreadPoolExecutor(os.cpu_count()) as pool:
        objects = pool.map(compile_file, [file for pattern in EXTENSION["sources"] for file in BUILD.glob(pattern)])
    libraries = [f"-l{name}" for name in EXTENSION["libraries"]]
    subprocess.run(["gcc", "-shared", *FLAGS, *objects, *libraries, "-o", BUILT], check=True)


def library(name):
    """Return the path of a library that gcc knows."""
    found = subprocess.run(["gcc", f"-print-file-name={name}"], capture_output=True, text=True, check=True)
    if not Path(path := found.stdout.strip()).is_absolute():
        sys.exit(f"sanitize: gcc is installed without {name}")
    return path


def environment():
    return os.environ | {
        # The sanitizer intercepts C++ exceptions, which RE2 throws, and must find the real function at startup.
        "LD_PRELOAD": f"{library('libasan.so')} {library('libstdc++.so.6')}",
        "ASAN_OPTIONS": "detect_leaks=0:allocator_may_return_null=1",  # CPython does not free everything at exit
        "UBSAN_OPTIONS": "print_stacktrace=1",
        "PYTHONMALLOC": "malloc",  # the sanitizer cannot see the bounds of objects in Python's own pools
        "PYTHONPATH": f"{BUILD}{os.pathsep}{ROOT}",
        "PYTHONSAFEPATH": "1",
        "RAFTKV_FAST_PATH": "",
    }


def main():
    env = environment()
    build()
    # Otherwise everything below could pass on the Python implementation.
    check = f"from raftkv.scripting.native import EXTENSION; assert EXTENSION.__file__ == {str(BUILT)!r}"
    run(sys.executable, "-c", check, env=env)
    # Capturing the descriptors would lose the sanitizer's report when the process aborts.
    run(sys.executable, "-m", "pytest", "-q", "--capture=sys", "-o", "pythonpath=", *TESTS, env=env)
    seed = os.getpid()
    run(sys.executable, "-m", "tests.unit.fast.fast_twins", f"{scaled(FUZZ_S)}", f"{seed}", env=env)
    run(sys.executable, "-m", "raftkv", "fuzz", f"--seeds={seed}", f"--commands={scaled(FUZZ_COMMANDS)}", env=env)
    tiered = ("--mode=tiered", "--length=1000", f"--commands={scaled(TIERED_COMMANDS)}")
    run(sys.executable, "-m", "raftkv", "fuzz", f"--seeds={seed}", *tiered, env=env)


if __name__ == "__main__":
    main()
