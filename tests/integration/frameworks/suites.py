"""Runs a package's own test suite against Redis or against three shards.

The suites flush whatever listens on port 6379, and some name other hosts. So :func:`run` puts the suite and its server
into a new network namespace, which has only a loopback interface.
"""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree import ElementTree as ET

from chaos.cluster import wait_until
from chaos.shards import ShardedCluster
from tests.differential.oracles import REDIS_8
from tests.integration.conftest import assert_no_internal_errors
from tests.integration.frameworks.installing import PROGRAMS, ROOT, environment, pinned, source_distribution
from tests.ports import free_ports

PORT: Final = 6379
SHARDS: Final = 3
REDIS_PY: Final = 8
TEST_TIMEOUT_S: Final = 1800
"""Two of dramatiq's tests run more than 30,000 scripts, one after another."""
UNSHARE: Final = ("unshare", "--map-root-user", "--net", "--pid", "--mount-proc", "--kill-child")
"""The namespace for process IDs ends the workers that a suite leaves behind."""


class Suite(NamedTuple):
    package: str
    passed_min: int
    """The number of tests that must pass on Redis, which shows that the suite works."""
    arguments: tuple[str, ...]
    """What pytest is given."""


def _files(names: str) -> tuple[str, ...]:
    return tuple(f"tests/test_{name}.py" for name in names.split())


SUITES: Final = {
    "rq-queues": Suite("rq", 122, _files("queue rate_limit")),
    "rq-jobs": Suite(
        "rq",
        334,
        _files(
            "dependencies executions group intermediate_queue job job_dependency job_lifecycle key_prefix queue_unique "
            "registry repeat results retry scheduler scripts"
        ),
    ),
    "rq-workers": Suite("rq", 115, _files("callbacks commands worker worker_registration")),
    "cacheops": Suite("django-cacheops", 152, ("-p", "pytest_django.plugin")),
    "dramatiq": Suite("dramatiq", 20, ("-o", "addopts=", *_files("redis"))),
}


def run(name: str, server: str, directory: Path, *arguments: str) -> dict[str, bool]:
    """Run a suite against ``redis`` or ``shards``, and return whether each test passed. ``arguments`` go to pytest."""
    suite, tree, report = SUITES[name], directory / "source", directory / "report.xml"
    shutil.copytree(source_distribution(suite.package, pinned(REDIS_PY)[suite.package]), tree)
    pytest = environment(REDIS_PY) / "python", "-m", "pytest", "--disable-plugin-autoload", "-p", "pytest_timeout"
    options = f"--timeout={TEST_TIMEOUT_S}", f"--junitxml={report}", "-v", "--tb=short", "--durations=10"
    if (supplement := PROGRAMS / f"suite_{suite.package}").exists():
        shutil.copytree(supplement, tree / "tests", dirs_exist_ok=True)
        options += "-p", "tests.plugin"
    words = *UNSHARE, sys.executable, "-m", __name__, server, directory, *pytest, *options, *suite.arguments, *arguments
    subprocess.run(words, cwd=ROOT, stdin=subprocess.DEVNULL, check=True)

    passed: dict[str, bool] = {}
    for case in ET.parse(report).iter("testcase"):
        test = f"{case.get('classname')}.{case.get('name')}"  # appears twice if its teardown fails too
        passed[test] = passed.get(test, True) and not {child.tag for child in case} & {"failure", "error", "skipped"}
    return passed


def _is_listening() -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", PORT)) == 0


@contextmanager
def _redis(directory: Path) -> Iterator[None]:
    options = "--port", str(PORT), "--bind", "127.0.0.1", "--save", "", "--logfile", "redis.log"
    with subprocess.Popen([REDIS_8.binary, *options], cwd=directory) as process:
        try:
            wait_until(_is_listening, "Redis listens")
            yield
        finally:
            process.kill()


@contextmanager
def _shards(directory: Path) -> Iterator[None]:
    with closing(ShardedCluster(directory / "shards", ports=free_ports, fsync="no")) as sharded:
        sharded.prepare().extra_env[0] = {"RAFTKV_PROXY_LISTEN": f"127.0.0.1:{PORT}"}
        sharded.start(SHARDS)
        yield
    for shard in sharded.shards:
        assert_no_internal_errors(shard)


def _main(server: str, directory: Path, words: list[str]) -> None:
    """Start the server and run the command ``words``, inside the namespace."""
    assert os.getpid() == 1, "only run() may start this"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # The suites start the packages' programs, and have their own package named ``tests``.
    env = os.environ | {"PATH": f"{Path(words[0]).parent}:{os.environ['PATH']}", "PYTHONPATH": ""}
    env = {name: value for name, value in env.items() if not name.startswith(("PYTEST_", "REDIS_", "RQ_"))}
    with {"redis": _redis, "shards": _shards}[server](directory):
        subprocess.run(words, cwd=directory / "source", env=env, check=False)


if __name__ == "__main__":
    _main(sys.argv[1], Path(sys.argv[2]), sys.argv[3:])
