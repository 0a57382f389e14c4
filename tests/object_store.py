"""An S3 server for tests: SeaweedFS with one bucket, without telemetry.

Clients get explicit keys and an endpoint from here, so that no library looks for a cloud's instance metadata.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path
from typing import Any, Final, Self

import pytest

from tests.ports import free_ports

ROOT: Final = Path(__file__).resolve().parents[1]
BUCKET: Final = "backups"
ACCESS_KEY: Final = "test-access-key"
SECRET_KEY: Final = "test-secret-key"
REGION: Final = "us-east-1"
START_S: Final = 90.0
_SERVICES: Final = ("s3", "master", "volume", "filer")


def find_program() -> str:
    """Return the path of SeaweedFS, or skip the test."""
    path = os.pathsep.join([str(ROOT / "build" / "seaweedfs" / "bin"), os.environ.get("PATH", "")])
    return shutil.which("weed", path=path) or pytest.skip("SeaweedFS is not installed; run make setup")


class ObjectStore:
    """A context manager that runs SeaweedFS in ``directory``. Only its S3 port listens on ``host``."""

    def __init__(self, directory: Path, host: str = "127.0.0.1") -> None:
        self._program = find_program()
        self._directory = directory
        self._host = host
        self._ports = free_ports(2 * len(_SERVICES))
        self._process: subprocess.Popen[bytes] | None = None
        self.endpoint = f"http://{host}:{self._ports[0]}"

    @property
    def env(self) -> dict[str, str]:
        """The variables with which raftkv reaches this server."""
        return {
            "AWS_ACCESS_KEY_ID": ACCESS_KEY,
            "AWS_SECRET_ACCESS_KEY": SECRET_KEY,
            "AWS_ENDPOINT_URL": self.endpoint,
            "AWS_REGION": REGION,
        }

    def url(self, prefix: str) -> str:
        return f"s3://{BUCKET}/{prefix}"

    def client(self) -> Any:
        """Return an obstore client of the bucket."""
        from obstore.store import S3Store

        return S3Store(
            BUCKET,
            access_key_id=ACCESS_KEY,
            secret_access_key=SECRET_KEY,
            endpoint=self.endpoint,
            region=REGION,
            client_options={"allow_http": True, "timeout": timedelta(seconds=20)},
            retry_config={"max_retries": 5},  # in its first seconds, SeaweedFS sometimes answers 500
        )

    def keys(self, prefix: str = "") -> list[str]:
        """Return the keys below ``prefix``, sorted."""
        return sorted(item["path"] for item in self.client().list(prefix or None).collect())

    def start(self) -> None:
        """Start the server, also after :meth:`stop`, and wait until it stores objects."""
        self._directory.mkdir(parents=True, exist_ok=True)
        for state in self._directory.glob("m[0-9]*"):  # with the master's old Raft state, a start takes 20 s
            shutil.rmtree(state)
        credentials = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
        identity = {"name": "test", "credentials": credentials, "actions": ["Admin", "Read", "Write", "List"]}
        (self._directory / "s3.json").write_text(json.dumps({"identities": [identity]}))
        words = [self._program, "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
        words += ["-master.volumeSizeLimitMB=1024", "-volume.max=64", "-volume.minFreeSpace=0"]
        words += ["-s3", "-s3.config=s3.json", f"-s3.ip.bind={self._host}", "-s3.port.iceberg=0"]
        for service, port, grpc in zip(_SERVICES, self._ports[::2], self._ports[1::2], strict=True):
            words += [f"-{service}.port={port}", f"-{service}.port.grpc={grpc}"]
        words += ["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]
        with (self._directory / "log").open("ab") as log:
            self._process = subprocess.Popen(words, cwd=self._directory, stdout=log, stderr=log)
        try:
            self._wait_until_ready(self._process)
        except BaseException:
            self.stop()
            raise

    def _wait_until_ready(self, process: subprocess.Popen[bytes]) -> None:
        from obstore.exceptions import BaseError

        filer = self._ports[2 * _SERVICES.index("filer")]
        make_bucket = urllib.request.Request(f"http://127.0.0.1:{filer}/buckets/{BUCKET}/", method="POST")
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        deadline = time.monotonic() + START_S
        while True:
            try:
                try:
                    direct.open(make_bucket, timeout=5).close()
                except urllib.error.HTTPError as exists:
                    exists.close()
                self.client().put("ready", b"x")
                self.client().delete("ready")
            except (OSError, BaseError) as error:
                if process.poll() is not None or time.monotonic() > deadline:
                    log = (self._directory / "log").read_text(errors="replace")[-2000:]
                    raise RuntimeError(f"SeaweedFS did not start:\n{log}") from error
                time.sleep(0.1)
            else:
                return

    def stop(self) -> None:
        """Kill the server. Its objects stay in the directory."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None
            for service, grpc in zip(_SERVICES, self._ports[1::2], strict=True):
                Path(f"/tmp/seaweedfs-{service}-grpc-{grpc}.sock").unlink(missing_ok=True)  # it cannot be moved

    @contextmanager
    def frozen(self) -> Iterator[None]:
        """Suspend the server, so that it accepts connections but never answers."""
        assert self._process is not None
        self._process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._process.send_signal(signal.SIGCONT)

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()
