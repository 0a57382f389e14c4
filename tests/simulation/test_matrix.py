"""The crash matrix loses no data, covers every file operation, and detects injected bugs."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import cache, partial
from pathlib import Path
from random import Random

import pytest
from typer.testing import CliRunner

from chaos.matrix import report
from chaos.matrix.cells import Cell, DataLossError, Failpoint, cells, find_failpoints, run_cell
from chaos.matrix.faults import COLUMNS, FAULTS
from chaos.matrix.injected_bugs import INJECTED_BUGS, REDUNDANT_SYNCS, injected, skipped_sync
from chaos.matrix.scenarios import SCENARIOS
from chaos.matrix.sites import FILES_IMPLEMENTATIONS, METHODS, Site, reached, sites
from persistence.errors import PersistenceError
from raftkv.cli.app import app
from raftkv.errors import RaftKVError
from tests.repetition import scaled

ROOT = Path(__file__).resolve().parents[2]
QUICK = ("directory", "archive", "snapshots", "move", "set aside", "log", "full disk")
"""The scenarios that do not run a whole node, used to look for injected bugs."""
LONG = ("eventual", "node", "follower")
"""The scenarios with the most expensive cells. They drive the storage code that the others test with every fault."""
LONG_SOAK_CELLS = 420
"""The cells that the soak run draws from the full matrix of a long scenario. A scale of 50 draws them all."""


@cache
def failpoints(name: str) -> list[Failpoint]:
    """Return the failpoints of a scenario. Must not be called while a bug is injected."""
    return find_failpoints(name, SCENARIOS[name])


@cache
def sample(name: str) -> report.Matrix:
    """Run each failpoint of a scenario once with each kind of fault."""
    return report.run([name], full=False)


def once_per_phase(candidates: Iterable[Cell]) -> list[Cell]:
    """Choose one cell for each fault in each phase, such as "roll", and spread them over the phase's failpoints."""
    groups: dict[tuple[str, str], list[Cell]] = {}
    for cell in candidates:
        groups.setdefault((cell.point.name.partition(":")[0], cell.fault.name), []).append(cell)
    chosen, uses = [], Counter()
    for group in sorted(groups.values(), key=len):
        chosen.append(cell := min(group, key=lambda cell: uses[cell.point.name]))
        uses[cell.point.name] += 1
    return chosen


def cells_to_run(name: str, points: list[Failpoint], *, full: bool = False) -> list[Cell]:
    """Return the cells that CI runs, or with ``full`` the whole matrix."""
    found = cells(name, points, FAULTS, full=full)
    return once_per_phase(found) if name in LONG and not full else list(found)


def assert_nothing_lost(name: str, chosen: Iterable[Cell], *, full: bool = False) -> None:
    matrix = report.Matrix([run_cell(cell, SCENARIOS[name], full=full) for cell in chosen])
    print(f"\n{name}: {report.summary(matrix)}")
    assert not matrix.lost, "\n".join(report.losses(matrix.lost))


# ------------------------------------------------------------------ nothing is lost
@pytest.mark.parametrize("name", SCENARIOS)
def test_every_failpoint_and_every_kind_of_fault_is_survived(name):
    chosen = cells_to_run(name, failpoints(name))
    assert {cell.point.name for cell in chosen} == {point.name for point in failpoints(name)}
    assert {cell.fault.column for cell in chosen} == set(COLUMNS)
    assert_nothing_lost(name, chosen)


@pytest.mark.soak
@pytest.mark.parametrize("name", LONG)
def test_every_failpoint_of_a_long_scenario_survives_every_kind_of_fault(name):
    assert_nothing_lost(name, cells(name, failpoints(name), FAULTS, full=False))


@pytest.mark.soak
@pytest.mark.parametrize("name", SCENARIOS)
def test_every_file_operation_survives_every_fault(name):
    chosen = cells_to_run(name, failpoints(name), full=True)
    if name in LONG:
        Random(name).shuffle(chosen)
        del chosen[scaled(LONG_SOAK_CELLS) :]
    assert_nothing_lost(name, chosen, full=True)


# ------------------------------------------------------------------ nothing is left out
def test_every_file_operation_in_the_source_is_reached_by_a_scenario():
    call_sites = {point.site for name in SCENARIOS for point in failpoints(name)}
    found = sites()
    assert len(found) > 50
    missed = [str(site) for site in found if not reached(site, call_sites)]
    assert not missed, f"no scenario of chaos/matrix reaches: {', '.join(missed)}"


def test_a_new_file_operation_would_be_noticed(tmp_path, monkeypatch):
    (tmp_path / "persistence").mkdir()
    (tmp_path / "raftkv").mkdir()
    source = "def new(files, file):\n    file.fdatasync()\n    files.rename(\n        'a', 'b'\n    )\n    files.open('c', create=True)\n"
    (tmp_path / "persistence" / "new.py").write_text(source + "    open('d').close()\n    path.unlink()\n")
    monkeypatch.setattr("chaos.matrix.sites.ROOT", tmp_path)
    found = sites()
    assert found == [
        Site("persistence/new.py", (2, 2), "sync"),
        Site("persistence/new.py", (3, 5), "rename"),
        Site("persistence/new.py", (6, 6), "create"),
    ]
    assert reached(found[1], {("persistence/new.py", 4, "rename")})
    assert not reached(found[1], {("persistence/new.py", 4, "sync"), ("persistence/new.py", 6, "rename")})


def test_the_list_of_methods_matches_the_files_interface():
    text = (ROOT / "persistence" / "files.py").read_text("utf-8")
    for method in METHODS:
        assert f"def {method}(self" in text
    assert all((ROOT / name).exists() for name in FILES_IMPLEMENTATIONS)


# ------------------------------------------------------------------ it can fail
def first_lost(
    name: str, bug: Callable[[], AbstractContextManager[None]], *, full: bool, start: int = 0
) -> Cell | str | None:
    """Return the first cell that loses data with the bug, or the error if even the fault-free run fails.

    The cells before failpoint number ``start`` are tried last.
    """
    try:
        with bug():
            points = find_failpoints(name, SCENARIOS[name])
    except (DataLossError, PersistenceError, RaftKVError) as error:
        return f"without a fault: {error}"
    for cell in sorted(cells_to_run(name, points, full=full), key=lambda cell: cell.point.number < start):
        with bug():
            if run_cell(cell, SCENARIOS[name], full=full).outcome == "LOST":
                return cell
    return None


@pytest.mark.parametrize("name", INJECTED_BUGS)
def test_an_injected_bug_is_detected(name):
    plant = INJECTED_BUGS[name]
    found = first_lost(plant.scenario, lambda: injected(plant), full=False)
    print(f"\n{plant.description}: {found}" + f": {found.reason}" * isinstance(found, Cell))
    assert found, f"no cell of {plant.scenario} is lost, though {plant.description}"


def syncs() -> dict[str, str]:
    """Map each sync in the production code to a scenario in which to skip it."""
    return {
        point.name: name
        for name in reversed(QUICK)
        for point in failpoints(name)
        if point.call.operation in ("sync", "syncdir") and point.name not in REDUNDANT_SYNCS
    }


def test_no_sync_can_be_left_out():
    for sync, name in syncs().items():
        without = partial(skipped_sync, sync)
        start = next(point.number for point in failpoints(name) if point.name == sync)
        found = any(first_lost(name, without, full=full, start=start) for full in (False, True))
        assert found, f"no cell of {name} is lost without {sync}"


def test_every_redundant_sync_names_a_real_failpoint():
    assert set(REDUNDANT_SYNCS) <= {point.name for name in QUICK for point in failpoints(name)}


def test_data_loss_is_reported_with_an_exit_code_and_a_command_to_reproduce_it():
    whole = CliRunner().invoke(app, ["matrix", "--scenario", "directory"])
    assert whole.exit_code == 0, whole.output
    assert "| open directory: mkdir n1 | ok |" in whole.output
    assert " 0 lost" in whole.output
    with injected(INJECTED_BUGS["identity-in-place"]):
        lost = CliRunner().invoke(app, ["matrix", "--scenario", "directory"])
    assert lost.exit_code == 1
    assert "(open directory: write identity), killed, seed 0: " in lost.output
    assert re.search(r"LOST directory, call (\d+) .*\n  raftkv matrix --scenario directory --call \1\n", lost.output)
    wrong = CliRunner().invoke(app, ["matrix", "--scenario", "moon"])
    assert wrong.exit_code == 2


def test_results_are_the_same_across_processes():
    command = [sys.executable, "-m", "chaos.matrix", "--scenario", "move", "--jobs", "2"]
    run = subprocess.run(command, capture_output=True, text=True, check=True)
    assert run.stdout.strip() == f"{report.table(sample('move'))}\n\n{report.summary(sample('move'))}"


# ------------------------------------------------------------------ a document
def test_a_document_gets_the_table_between_its_markers(tmp_path):
    document = tmp_path / "proof.md"
    document.write_text("# Ours\n\n<!-- matrix: begin -->\nan old one\n<!-- matrix: end -->\nmore\n", "utf-8")
    run = CliRunner().invoke(app, ["matrix", "--scenario", "move", "--document", str(document)])
    assert run.exit_code == 0, run.output
    table = report.table(sample("move"))
    assert document.read_text("utf-8") == f"# Ours\n\n<!-- matrix: begin -->\n{table}\n<!-- matrix: end -->\nmore\n"


def test_a_document_without_markers_is_left_unchanged(tmp_path):
    document = tmp_path / "proof.md"
    document.write_text("# Ours\n", "utf-8")
    for wrong, reason in ((document, "<!-- matrix: begin -->"), (tmp_path / "none.md", "No such file")):
        run = CliRunner().invoke(
            app, ["matrix", "--scenario", "move", "--document", str(wrong)], env={"COLUMNS": "1000"}
        )
        assert run.exit_code == 2
        assert reason in run.output
    assert document.read_text("utf-8") == "# Ours\n"
