"""``make dist``: builds the source archive, a manylinux wheel and the client's wheel from the last commit.

Building from ``git archive`` keeps stray files out, and records the commit (:mod:`raftkv.revision`).
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
LIST_CLIENT_FILES: Final = """
import sys, raftkv.client
print(*(module.__file__ for name, module in sys.modules.items() if name.split(".")[0] == "raftkv"), sep="\\n")
"""


def build_server(source: Path, output: Path, python: str = sys.executable) -> None:
    """Build the source archive, and the wheel from that archive, which proves that the archive is complete.

    The wheel is for the interpreter ``python``. An emulated one gives a wheel for its architecture.
    """
    with tempfile.TemporaryDirectory() as scratch:
        _run_module("build", "--no-isolation", "--outdir", scratch, source, python=python)
        [wheel], [archive] = Path(scratch).glob("*.whl"), Path(scratch).glob("*.tar.gz")
        with zipfile.ZipFile(wheel) as files:  # the extension is optional, so setuptools omits it silently
            if not any(name.endswith(".so") for name in files.namelist()):
                sys.exit("the C extension did not compile: install a C compiler and the Python headers")
        _run_module("auditwheel", "repair", "--wheel-dir", output, wheel)
        shutil.copy(archive, output)


def build_client(source: Path, output: Path) -> None:
    """Build the wheel of ``raftkv-client`` from the modules that ``import raftkv.client`` loads."""
    listed = subprocess.check_output([sys.executable, "-B", "-c", LIST_CLIENT_FILES], cwd=source, text=True)
    files = [*map(Path, listed.splitlines()), *source.glob("raftkv/client/**/*.pyi")]
    with tempfile.TemporaryDirectory() as scratch:
        for file in (*files, source / "raftkv" / "py.typed", source / "LICENSE"):
            copy = Path(scratch, file.relative_to(source))
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(file, copy)
        shutil.copy(source / "release" / "client.toml", Path(scratch, "pyproject.toml"))
        _run_module("build", "--no-isolation", "--wheel", "--outdir", output, scratch)


def _run_module(*arguments: str | Path, python: str = sys.executable) -> None:
    # auditwheel looks for patchelf on the path, and the virtual environment need not be active.
    env = os.environ | {"PATH": os.pathsep.join([str(Path(sys.executable).parent), *os.get_exec_path()])}
    # The linker strips the symbols, because the system's `strip` knows only its own architecture.
    env["LDFLAGS"] = f"{env.get('LDFLAGS', '')} -s"
    command = [python, "-m", *arguments]
    done = subprocess.run(command, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    if done.returncode:
        sys.exit(done.stdout)


def main(output: Path, *other_pythons: str) -> None:
    """Write the three files to the directory ``output``, and a further wheel for each of ``other_pythons``."""
    with tempfile.TemporaryDirectory() as scratch:
        archive, source = Path(scratch, "source.tar"), Path(scratch, "source").resolve()
        if subprocess.run(["git", "archive", "--output", archive, "HEAD"], cwd=ROOT, check=False).returncode:
            sys.exit("a release is built from a commit: run this in a git clone")
        if subprocess.run(["git", "diff", "--quiet", "HEAD"], cwd=ROOT, check=False).returncode:
            print("uncommitted changes are not included", file=sys.stderr)
        source.mkdir()
        subprocess.run(["tar", "-xf", archive, "-C", source], check=True)
        build_client(source, output)
        for python in (*other_pythons, sys.executable):
            build_server(source, output, python)
    print(*sorted(output.iterdir()), sep="\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
