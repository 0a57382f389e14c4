"""``make sanitize``: tests and fuzzes the C extension under AddressSanitizer and UndefinedBehaviorSanitizer.

The extension is built in a copy of the packages that comes first on the import path, so the normal build stays as it
is. The first invalid access aborts the run with a stack trace. ``--short`` takes about a minute.
"""

from __future__ import annotations

import argparse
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
    # It counts dirty pages, and the sanitizer takes new ones for every allocation.
    "--deselect=tests/unit/store/test_sealed_blocks.py::test_a_forked_child_reads_a_stream_without_copying_its_pages",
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
SHORT_TESTS = [
    "tests/unit/fast/test_slabs.py",
    "tests/unit/fast/test_fast.py::test_wrong_arguments_raise",
    "tests/unit/fast/test_fast_proxy.py::test_both_forms_agree_on_damaged_input",
    "tests/unit/scripting/native/test_native_calls.py::test_random_commands",
    "tests/unit/scripting/native/test_native_codecs.py::test_valid_and_damaged_texts",
]
SHORT_FUZZ_S = 5
FUZZ_S = 30
FUZZ_COMMANDS = 40_000
TIERED_COMMANDS = 2000
"""The fuzzer's default modes have no cold values, and the mode that has them is much slower."""
USE_SLABS = "from raftkv import fast; fast.use_slabs(True)"
BLOCK = "import ctypes; values = [fast.ListValue() for _ in range(3)]; at, size = id(values[1]), fast.ListValue.__basicsize__"
INVALID_READS = {
    "an overflow": "ctypes.string_at(at, size + 1)",
    "an underflow": "ctypes.string_at(at - 1, size)",
    "a use after free": "del values[1]; values.append(fast.ListValue()); ctypes.string_at(at, size)",
}
"""Reads around a block whose neighbours are in use."""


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
        shutil.copytree(ROOT / package, BUILD / package, ignore=shutil.ignore_patterns("*.so"))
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


def check_build(env):
    """Exit unless the build is in use and the sanitizer sees inside its slabs. Otherwise a clean run proves nothing."""
    check = f"from raftkv.scripting.native import EXTENSION; assert EXTENSION.__file__ == {str(BUILT)!r}"
    run(sys.executable, "-c", check, env=env)
    for name, read in INVALID_READS.items():
        command = [sys.executable, "-c", f"{USE_SLABS}; {BLOCK}; {read}"]
        report = subprocess.run(command, env=env, capture_output=True, text=True, check=False).stderr
        if "AddressSanitizer: use-after-poison" not in report:
            sys.exit(f"sanitize: {name} in a slab was not reported\n{report}")


def fuzz(module, *arguments, env):
    """Run a module with its data in slabs, as in a node. Most unit tests use Python's allocator."""
    program = f"{USE_SLABS}; import runpy; runpy.run_module({module!r}, run_name='__main__')"
    run(sys.executable, "-c", program, *arguments, env=env)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--short", action="store_true", help="run fewer tests, and fuzz briefly from a fixed seed")
    short = parser.parse_args().short
    env = environment()
    build()
    check_build(env)
    tests = SHORT_TESTS if short else TESTS
    # Capturing the descriptors would lose the sanitizer's report when the process aborts.
    run(sys.executable, "-m", "pytest", "-q", "--capture=sys", "-o", "pythonpath=", *tests, env=env)
    if short:
        fuzz("tests.unit.fast.fast_twins", f"{SHORT_FUZZ_S}", env=env)
        return
    seed = os.getpid()
    fuzz("tests.unit.fast.fast_twins", f"{scaled(FUZZ_S)}", f"{seed}", env=env)
    fuzz("raftkv", "fuzz", f"--seeds={seed}", f"--commands={scaled(FUZZ_COMMANDS)}", env=env)
    tiered = ("--mode=tiered", "--length=1000", f"--commands={scaled(TIERED_COMMANDS)}")
    fuzz("raftkv", "fuzz", f"--seeds={seed}", *tiered, env=env)


if __name__ == "__main__":
    main()
