"""Records how a release applies the scenarios: ``python -m tests.golden.logs.record COMMIT``.

Only missing logs are added, so give a new case a new scenario. After a release, add it to ``RELEASES`` and record it.
"""

import json
import lzma
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.golden.logs import outcomes
from tests.golden.logs.scenarios import logs_of

RELEASES = {"7ed8c9e": [1], "412f4ba": [2, 3], "61f1494d": [3, 4, 5, 6, 7, 8, 9], "26f3cce1": [10]}
"""The cluster versions that each release records. Version 3 is repeated because 412f4ba has no full digest."""


def path_of(commit):
    return Path(__file__).with_name(f"{commit}.json.xz")


def load(commit):
    """Return the entries and outcomes of each log that a release has recorded, by name."""
    return json.loads(lzma.decompress(path_of(commit).read_bytes()))


def record(commit):
    recorded, newest = load(commit) if path_of(commit).exists() else {}, RELEASES[commit][-1]
    logs = {name: log for version in RELEASES[commit] for name, log in logs_of(version, newest) if name not in recorded}
    with TemporaryDirectory() as tree:
        subprocess.run(["tar", "-xC", tree], input=subprocess.check_output(["git", "archive", commit]), check=True)
        output = subprocess.check_output(
            [sys.executable, "-P", outcomes.__file__, str(newest)],
            input=json.dumps(logs).encode(),
            env=os.environ | {"PYTHONPATH": tree, "RAFTKV_FAST_PATH": "python"},
        )
    recorded |= {name: [logs[name], found] for name, found in json.loads(output).items()}
    path_of(commit).write_bytes(lzma.compress(json.dumps(recorded).encode()))


if __name__ == "__main__":
    record(sys.argv[1])
