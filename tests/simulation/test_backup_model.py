"""Whatever a prefix reports as restorable has the right digest, and the model notices each safeguard's absence."""

from __future__ import annotations

from dataclasses import replace

import pytest

from persistence import points
from persistence.shared_archive import SharedArchiveWriter
from raftkv.backups.retention import Retention
from raftkv.backups.schedule import Schedule
from raftkv.backups.timeline import Timeline
from raftkv.machine.lineage import Lineage
from raftkv.offline import histories
from raftkv.offline.points import Replay
from raftkv.offline.recovery_point import RecoveryPoint
from raftkv.offline.restorable import StoredCluster
from raftkv.server.disk import archiver
from raftkv.server.disk.archiver import Archiver
from raftkv.server.disk.shared_archiver import SharedArchiver
from tests.repetition import scaled, soak_after
from tests.simulation.backup_model import ViolationError, World

STEPS = 25
SEEDS_IN_CI = 4
SEEDS_MAX = 60


@pytest.mark.parametrize("seed", soak_after(SEEDS_IN_CI, range(SEEDS_IN_CI + scaled(60))))
def test_every_reported_point_is_restored(tmp_path, seed):
    World(tmp_path, seed).run(STEPS)


def returns(value):
    return lambda _original: lambda *_args, **_options: value


def only_first_base(original):
    return lambda self, bases: original(self, list(bases)[:1])


def lose_nothing(original):
    return lambda pieces, backups, _marked: original(pieces, backups, 0)


def mark_any_range(original):
    return lambda run, files, mark: original(run, files, (run.last, mark[1]))


def ignore_age(original):
    return lambda self, lineage, _keep_s, now_ms: original(self, lineage, 0, now_ms)


def protect_by_time(original):
    return lambda self, now_ms, _index=None: original(self, now_ms)


def wait_for_base(original):
    def continue_run(self, view, now):
        (Archiver._step_base if self._base_retry.error and not view.needs_base_from else original)(self, view, now)

    return continue_run


def wait_for_first_base(original):
    return lambda self, view: [] if view.needs_base_from else original(self, view)


def count_without_base(original):
    return lambda self, view: original(self, replace(view, needs_base_from=0))


def retry_with_newest_snapshot(original):
    return lambda self, *args: (original(self, *args), self._release_first_base())


def confirm_without_quorum(original):
    return lambda self, leader_ms, _error: original(self, leader_ms, None)


BUGS = {
    # name: (owner, attribute, a function from the original to its replacement, the first seed that fails)
    "any claim is accepted": (Lineage, "holds", returns(True), 2),
    "nothing is claimed": (Timeline, "claim", returns(None), 0),
    "an archive may be ahead of its term": (
        Timeline,
        "_check_log",
        lambda _: lambda self: self.storage.names(self.log),
        1,
    ),
    "an upload counts unchecked": (Timeline, "after_write", returns(None), 4),
    "the lag starts anew": (archiver, "stamp_after", returns(None), 0),
    "late uploads count": (Timeline, "_end_term", returns(None), 6),
    "a copy applies its own retention": (Lineage, "protected", returns([]), 2),
    "protection ends when a copy starts": (Lineage, "protected", protect_by_time, 3),
    "retention ignores age": (Retention, "__init__", ignore_age, 0),
    "plaintext is accepted": (Timeline, "_refuse_plaintext", returns(None), 3),
    "entries wait for a base": (Archiver, "_continue_run", wait_for_base, 0),
    "entries wait for the first base": (Archiver, "_collect", wait_for_first_base, 0),
    "entries count without a base": (Archiver, "_publish", count_without_base, 0),
    "the first base is replaced": (Archiver, "_base_done", retry_with_newest_snapshot, 0),
    "a deleted archive is continued": (SharedArchiveWriter, "require_run", returns(None), 0),
    "a lost claim goes unnoticed": (Timeline, "_require_claim", returns(None), 24),
    "a deleted backup counts": (Schedule, "_has_files", returns(True), 13),
    "a copy keeps the directory": (Timeline, "_close_parent", returns(None), 1),
    "files without a claim are not compared": (archiver, "divergence", returns(""), 2),
    "a stop leaves entries behind": (SharedArchiver, "_has_entries_left", returns(False), 0),
    "idleness is not recorded": (Timeline, "confirm", returns(None), 0),
    "a deposed leader records idleness": (Archiver, "confirmed", confirm_without_quorum, 0),
    "idleness spans a gap": (points, "_range", mark_any_range, 0),
    "an earlier point is silent": (RecoveryPoint, "_reaches", returns(True), 0),
    "only the newest base is tried": (Replay, "load_from", only_first_base, 0),
    "overlapping files are not tried": (points, "_files_of", lambda _: lambda run: [*run.bases, *run.entries], 4),
    "backups are no bases": (StoredCluster, "_bases", returns(()), 0),
    "gaps are not reported": (points, "_gaps", returns(()), 0),
    "a lost last file is not reported": (points, "_gaps", lose_nothing, 2),
    "the last writer wins": (
        histories._Life,
        "is_succeeded_by",
        lambda _: lambda self, other: self.end_ms < other.end_ms,
        0,
    ),
}


@pytest.mark.parametrize("bug", BUGS)
def test_the_model_finds(tmp_path, monkeypatch, bug):
    """A change to the writer's requests shifts the seeds, so the search goes on from the one that is known."""
    owner, attribute, change, first_seed = BUGS[bug]
    monkeypatch.setattr(owner, attribute, change(getattr(owner, attribute)))
    for seed in range(first_seed, first_seed + SEEDS_MAX):
        try:
            World(tmp_path / str(seed), seed).run(STEPS)
        except ViolationError as error:
            print(f"{bug}: seed {seed} violates {error.args[0]!r}")
            monkeypatch.undo()
            if seed >= SEEDS_IN_CI:
                World(tmp_path / "without the bug", seed).run(STEPS)
            return
    pytest.fail("no seed fails")
