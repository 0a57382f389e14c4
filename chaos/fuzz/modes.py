"""The fuzzing modes: how each mode generates and runs a case."""

from __future__ import annotations

import runpy
import traceback
from collections.abc import Sequence
from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from chaos.fuzz import (
    eventual,
    extensions,
    permissions,
    processes,
    proxy,
    proxy_cases,
    proxy_features,
    replicated,
    sharded,
    single,
    tiered,
)
from chaos.fuzz.cases import CaseGenerator, Step
from chaos.fuzz.checks import CheckError
from raftkv.store.value_types.registry import NOT_EVENTUAL_GROUPS
from raftkv.versions import LATEST, V3

MIXED: Final = "mixed"
"""A pseudo-mode in which the seed selects one of the in-process modes."""
_MIX: Final = ("single", "replicated", "eventual", "replicated")
_RUNNERS: Final = {
    "replicated": replicated.run,
    "single": single.run,
    "eventual": eventual.run,
    "sharded": sharded.run,
    "proxy": proxy.run,
    "features": proxy_features.run,
    "tiered": tiered.run,
    "extensions": extensions.run,
    "permissions": permissions.run,
}
MODES: Final = (*_RUNNERS, "process", "release")
EXTENDED_EVERY: Final = 3
"""Only every third seed uses the extensions, because they keep writes off the fast path."""


def _highest_version(release: Path) -> int:
    """Return the highest cluster version of a source tree. The module that states it came with version 4."""
    module = release / "raftkv" / "versions.py"
    return int(runpy.run_path(str(module))["LATEST"]) if module.exists() else V3


class Failure(NamedTuple):
    """Why a fuzz case failed. Failures with the same ``kind`` count as the same bug."""

    kind: str
    report: str


class Case(NamedTuple):
    """The parameters from which the steps of one fuzz test case are generated."""

    mode: str
    seed: int
    length: int
    """The approximate number of generated commands, not counting those that populate keys."""
    release: Path | None = None
    python: Path | None = None

    @classmethod
    def of(cls, mode: str, seed: int, length: int, release: Path | None = None, python: Path | None = None) -> Case:
        """Create a fuzz case. If ``mode`` is :data:`MIXED`, the seed selects one of the other fuzzing modes."""
        return cls(_MIX[seed % len(_MIX)] if mode == MIXED else mode, seed, length, release, python)

    def steps(self) -> list[Step]:
        """Generate the steps. The result is the same in every process."""
        rng = Random(f"{self.mode}/{self.seed}")  # noqa: S311 -- seeded on purpose
        if self.mode == "permissions":
            return permissions.steps_of(rng, self.length)
        if self.mode == "proxy":
            return proxy_cases.steps_of(rng, self.length)
        if self.mode == "features":
            return proxy_features.steps_of(rng, self.length)
        without = tuple(NOT_EVENTUAL_GROUPS) if self.mode == "eventual" else ()
        extended = self.mode == "extensions" or self.seed % EXTENDED_EVERY == 0
        generator = CaseGenerator(rng, without=without, extended=extended)
        if self.mode == "eventual":
            return generator.pipelines(self.length, fault_share=0.1)
        if self.mode == "single":
            return generator.pipelines(self.length, fault_share=0.005)
        if self.mode == "sharded":
            return sharded.with_hash_tags(generator.log(self.length, LATEST), rng)
        if self.mode in {"tiered", "extensions"}:
            return tiered.one_command_per_entry(generator.log(self.length, LATEST))
        return generator.log(self.length, None if self.release is None else _highest_version(self.release))

    def failure(self, steps: Sequence[Step]) -> Failure | None:
        """Run all or some of the case's steps and return the failure, if any."""
        try:
            if self.mode in {"process", "release"}:
                processes.run(steps, self.release, self.python)
            else:
                _RUNNERS[self.mode](steps)
        except CheckError as error:
            return Failure(error.kind, str(error))
        except Exception as error:  # noqa: BLE001 -- any exception of the code under test is a failure
            cause = error
            while isinstance(cause.__cause__, Exception):
                cause = cause.__cause__
            location = "".join(f" in {frame.name}" for frame in traceback.extract_tb(cause.__traceback__)[-1:])
            return Failure(
                type(cause).__name__ + location, "".join(traceback.format_exception(error, limit=-6)).rstrip()
            )
        return None
