"""The setuptools command that builds the C extension. ``pyproject.toml`` declares the extension and names this class."""

from __future__ import annotations

import os
from concurrent.futures import ThreadPoolExecutor
from copy import copy
from pathlib import Path
from typing import Any, Final

from setuptools import Extension
from setuptools.command.build_ext import build_ext
from setuptools.errors import CCompilerError

LTO: Final = "-flto=auto"
"""Link-time optimization, on all cores. Without inlining across files, commands spend about 15% more time in C."""


class BuildExtension(build_ext):  # type: ignore[misc]  # setuptools is not typed
    """Adds what setuptools lacks: patterns for an extension's files, and a compiler process on each core."""

    def finalize_options(self) -> None:
        for extension in self.distribution.ext_modules:
            extension.sources, extension.depends = _expand(extension.sources), _expand(extension.depends)
        super().finalize_options()

    def build_extension(self, extension: Extension) -> None:
        compile_serially = self.compiler.compile

        def precompile_python_h(options: dict[str, Any]) -> str:
            """Parsing it again takes most of the time of a small file. Setuptools compiles only names with .c."""
            header = Path(self.build_temp, "python_h.c")
            header.parent.mkdir(parents=True, exist_ok=True)
            header.write_text("#define PY_SSIZE_T_CLEAN\n#include <Python.h>\n", encoding="ascii")
            (compiled,) = compile_serially([str(header)], extra_preargs=["-x", "c-header"], **options)
            Path(compiled).replace(f"{header}.gch")
            return str(header)

        def compile_in_parallel(sources: list[str], **options: Any) -> list[str]:
            if LTO in options["extra_postargs"]:  # the second attempt does without
                options["extra_preargs"] = ["-include", precompile_python_h(options)]
            with ThreadPoolExecutor(self.parallel or os.cpu_count()) as pool:
                return list(pool.map(lambda source: compile_serially([source], **options)[0], sources))

        self.compiler.compile = compile_in_parallel
        optimized = copy(extension)
        optimized.extra_compile_args = [*extension.extra_compile_args, LTO]
        optimized.extra_link_args = [*extension.extra_link_args, *optimized.extra_compile_args]
        try:
            super().build_extension(optimized)
        except CCompilerError:
            self.warn(f"building again without {LTO}, which the compiler or the linker may lack")
            super().build_extension(extension)


def _expand(patterns: list[str]) -> list[str]:
    return sorted(str(file) for pattern in patterns for file in Path().glob(pattern))
