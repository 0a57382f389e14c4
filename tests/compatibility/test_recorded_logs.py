"""Old logs replay to the replies, script costs and digests that the releases computed (tests/golden/logs/)."""

import platform

import pytest

from raftkv.versions import LATEST
from tests.golden.logs.outcomes import outcomes
from tests.golden.logs.record import RELEASES, load

LOGS = {commit: load(commit) for commit in RELEASES}


@pytest.mark.parametrize(("commit", "name"), [(commit, name) for commit, logs in LOGS.items() for name in logs])
def test_a_log_replays_as_in_its_release(commit, name):
    if name == "script_values" and platform.machine() != "x86_64":
        pytest.skip("recorded on x86-64, and below cluster version 11 scripts use the machine's arithmetic")
    entries, recorded = LOGS[commit][name]
    for entry, found, expected in zip(entries, outcomes(entries, RELEASES[commit][-1]), recorded, strict=True):
        assert found == expected, repr(entry[:400])


def test_every_superseded_version_is_recorded():
    assert {version for versions in RELEASES.values() for version in versions} >= {*range(1, LATEST)}
