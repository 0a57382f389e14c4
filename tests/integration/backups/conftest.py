"""One S3 server for the tests of this folder."""

import pytest

from tests.object_store import ObjectStore


@pytest.fixture(scope="package")
def running_store(tmp_path_factory):
    with ObjectStore(tmp_path_factory.mktemp("object-store")) as store:
        yield store


@pytest.fixture
def store(running_store, monkeypatch):
    """The server, with its keys and endpoint in the environment of every process that the test starts."""
    monkeypatch.delenv("AWS_ENDPOINT_URL_S3", raising=False)
    for name, value in running_store.env.items():
        monkeypatch.setenv(name, value)
    return running_store
