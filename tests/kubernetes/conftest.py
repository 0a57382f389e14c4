"""Fixtures of the tests on a real Kubernetes. They are collected only if ``make test-kubernetes`` names a context."""

from __future__ import annotations

import os
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.kubernetes import harness
from tests.kubernetes.harness import CHART, OLD_RELEASE, ROOT, Namespace, new_namespace
from tests.kubernetes.load import Load, new_load
from tests.kubernetes.operated import Cluster, Operator, new_operator
from tests.object_store import ObjectStore

collect_ignore_glob = [] if harness.CONTEXT else ["*"]


@pytest.fixture
def namespace(request) -> Iterator[Namespace]:
    """An empty namespace. If the test fails, the report has its events and logs."""
    failures = request.session.testsfailed
    with new_namespace() as made:
        yield made
        if request.session.testsfailed > failures:
            print(made.describe())


@pytest.fixture
def operator(namespace) -> Iterator[Operator]:
    with new_operator(namespace.name) as made:
        yield made


@pytest.fixture
def cluster(namespace, operator) -> Cluster:
    return Cluster(namespace)


@pytest.fixture
def load() -> Iterator[Load]:
    """A write load, which begins with ``load.start(namespace)`` and ends with ``load.check()``."""
    with new_load() as made:
        yield made


@pytest.fixture
def store(namespace, tmp_path):
    """An S3 server on this machine. Pods reach it at KUBERNETES_TEST_HOST, by default the address of their machine."""
    addresses = namespace.get("nodes")["items"][0]["status"]["addresses"]
    host = os.environ.get("KUBERNETES_TEST_HOST") or addresses[0]["address"]
    try:
        socket.create_server((host, 0)).close()
    except OSError:
        pytest.skip("set KUBERNETES_TEST_HOST to an address of this machine that pods can reach")
    with ObjectStore(tmp_path / "store", host) as made:
        yield made


@pytest.fixture(scope="session")
def old_chart(tmp_path_factory) -> Path:
    """The chart of the last release, whose image is ``harness.OLD_IMAGE``."""
    if not harness.OLD_IMAGE:
        pytest.skip(f"set OLD_IMAGE to an image of {OLD_RELEASE}")
    folder, chart = tmp_path_factory.mktemp("release"), CHART.relative_to(ROOT)
    archive = subprocess.run(["git", "archive", OLD_RELEASE, chart], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder / chart
