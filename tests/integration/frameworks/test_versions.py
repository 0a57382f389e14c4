"""The table in docs/reference/interfaces.md lists every tested library with the version that is tested."""

from __future__ import annotations

import platform
import re
import subprocess
import tomllib

import pytest
from packaging.requirements import Requirement

from tests.integration.frameworks.installing import PINS, PROGRAMS, ROOT, debian_packages


def _documented(origin: str) -> set[tuple[str, str]]:
    page = (ROOT / "docs" / "reference" / "interfaces.md").read_text(encoding="utf-8")
    rows = re.findall(rf"^\| (\S+) \| ([^|]+) \| {re.escape(origin)} \|", page, re.MULTILINE)
    return {(name, version) for name, versions in rows for version in versions.split(", ")}


def test_python_package_versions():
    pinned = set()
    for path in PINS.glob("*.in"):
        versions = dict(re.findall(r"^(\S+)==(\S+)", path.with_suffix(".txt").read_text(), re.MULTILINE))
        tested, _, _tools = path.read_text().partition("#")
        for wanted in map(Requirement, tested.splitlines()):
            assert versions[wanted.name] in wanted.specifier, "run `make lock UPGRADE=`"
            pinned.add((wanted.name, versions[wanted.name]))
    assert _documented("PyPI") == pinned


def test_crate_versions():
    crates = tomllib.loads((PROGRAMS / "rust" / "Cargo.lock").read_text())["package"]
    assert _documented("crates.io") == {
        (crate["name"], crate["version"]) for crate in crates if crate["name"] in {"redis", "fred"}
    }


@pytest.mark.soak
def test_debian_package_versions():
    release = platform.freedesktop_os_release()
    if (release["ID"], release.get("VERSION_ID")) != ("debian", "12"):
        pytest.skip("the table names the versions of Debian 12")
    debian_packages()
    names = [
        "libhiredis-dev",
        "golang-gopkg-redis.v5-dev",
        "node-redis",
        "ruby-redis",
        "ruby-sidekiq",
        "php-redis",
        "prometheus-redis-exporter",
    ]
    installed = subprocess.check_output(["dpkg-query", "--show", "-f", "${Package} ${Version}\n", *names], text=True)
    assert _documented("Debian 12") == set(re.findall(r"^(\S+) ([\d.]+)", installed, re.MULTILINE))
