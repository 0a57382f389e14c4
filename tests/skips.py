"""Turns a skip into a failure if the variable ``CI`` is set, unless its reason is listed here."""

from __future__ import annotations

import os
import re

import pytest

ALLOWED = [
    # No package of Debian, PyPI or conda-forge has Redis's modules. Unit tests keep the answers that they confirmed.
    r"^Redis Stack .* is not installed",
    # The disk alarm's threshold is at most 1 TiB, so a test cannot raise the alarm on a larger disk.
    r"^more is free than disk_low_bytes",
    # These measure returned memory, which the run without sanitizers does.
    r"^the sanitizer keeps freed memory",
]
"""Patterns for the reasons of the skips that CI accepts."""
if os.environ.get("RAFTKV_FAST_PATH") == "python":
    # The run without C leaves tests of the extension to the other runs. Their reasons name one of the implementations.
    ALLOWED.append(r"\b(C|Python|extension)\b")
IN_CI = bool(os.environ.get("CI"))


def fail_if_unlisted(report):
    if IN_CI and report.skipped and not hasattr(report, "wasxfail"):
        path, line, message = report.longrepr
        reason = message.removeprefix("Skipped: ")
        if not any(re.search(pattern, reason) for pattern in ALLOWED):
            report.outcome = "failed"
            report.longrepr = f"{reason}\n{path}:{line}: CI accepts only the skips that tests/skips.py lists"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return fail_if_unlisted((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return fail_if_unlisted((yield))
