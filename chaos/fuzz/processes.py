"""Compares this process with a second process that applies the same log.

The second process uses the pure-Python fast path and a different hash seed. It runs this code or an earlier release,
on this interpreter or another.
"""

from __future__ import annotations

import json
import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from chaos.fuzz import replay
from chaos.fuzz.cases import Step
from chaos.fuzz.checks import CheckError, check_equal
from raftkv.admin.children import PYTHON, search_path


def run(steps: Sequence[Step], release: Path | None = None, python: Path | None = None) -> None:
    """Apply the log entries ``steps`` in this process and in a child process. Raise CheckError if replies or digests
    differ.

    ``release`` optionally gives the source tree of an earlier raftkv release for the child to run. If an entry halts
    that release, both processes skip the entry, because the release could never have acknowledged it.

    ``python`` optionally gives the child's interpreter, which must have raftkv installed.
    """
    log = [(step.position, step.entry()) for step in steps]
    environment = {
        # Another interpreter cannot use the libraries of this one.
        **(search_path(release) if python is None else {"PYTHONPATH": str(release or "")}),
        "PYTHONHASHSEED": "2" if os.environ.get("PYTHONHASHSEED") == "1" else "1",
        "RAFTKV_FAST_PATH": "python",
    }
    done = subprocess.run(
        [python or PYTHON[0], *PYTHON[1:], replay.__file__],
        input=json.dumps([(index, entry.hex()) for index, entry in log]),
        env=os.environ | environment,
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        raise CheckError("the other process failed", done.stderr[-2000:])
    other_outcomes, halts = json.loads(done.stdout)
    if halts and release is None:
        raise CheckError("the other process halted", str(halts[0]))
    halted = dict(halts)
    own_outcomes = replay.outcomes(item for item in log if item[0] not in halted)
    for (other_digest, *other_replies), (digest, *replies) in zip(other_outcomes, own_outcomes, strict=True):
        check_equal("the other process replies differently", other_replies, replies)
        check_equal("the other process has another state", other_digest, digest)
