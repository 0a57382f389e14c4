"""Starts clusters with the HTTP API enabled, and provides an HTTP client that sends exactly what a test specifies."""

from __future__ import annotations

import http.client
import json
import socket
from contextlib import closing, contextmanager
from typing import NamedTuple

from chaos.cluster import Cluster
from tests.integration.conftest import SHORT_SEGMENTS, kill_cluster, wait_for_version
from tests.ports import free_layout, free_ports

TIMEOUT_S = 30


class Response(NamedTuple):
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @classmethod
    def of(cls, response):
        return cls(response.status, response.headers, response.read())

    @property
    def ok(self):
        assert self.status == 200, self.body
        return json.loads(self.body)

    @property
    def problem(self):
        assert self.headers["Content-Type"] == "application/problem+json", self.body
        found = json.loads(self.body)
        assert found["status"] == self.status
        return found

    @property
    def refused(self):
        """The status and code of an error response, which must be marked definite."""
        assert self.problem["definite"] is True, self.body
        return self.status, self.problem["code"]


class ApiClient(NamedTuple):
    """A client for one node's HTTP API."""

    port: int
    password: str = ""

    @property
    def url(self):
        return f"http://127.0.0.1:{self.port}"

    def connect(self):
        return closing(http.client.HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S))

    def __call__(self, line, body=None, *, over=None, **headers):
        """Send a request, as in ``web("POST /kv/a", {"value": "b"}, idempotency_key="c")``. None omits a header."""
        headers = {"authorization": f"Bearer {self.password}" if self.password else None} | headers
        sent = {name.replace("_", "-"): value for name, value in headers.items() if value is not None}
        with self.connect() as own:
            connection = over or own
            connection.request(*line.split(" "), json.dumps(body).encode() if isinstance(body, dict) else body, sent)
            return Response.of(connection.getresponse())

    def first_line(self, line, body=None, authorization=None):
        """Return the status, and the document or the first event of a stream."""
        headers = {"Authorization": authorization or f"Bearer {self.password}"}
        with self.connect() as connection:
            connection.request(*line.split(" "), None if body is None else json.dumps(body), headers)
            with connection.getresponse() as response:
                return response.status, response.readline().removeprefix(b"data: ")

    def send(self, data):
        """Send raw bytes, for requests that no HTTP library would produce."""
        with socket.create_connection(("127.0.0.1", self.port), TIMEOUT_S) as connection:
            connection.sendall(data)
            with http.client.HTTPResponse(connection) as response:
                response.begin()
                return Response.of(response)


@contextmanager
def serving(directory, nodes, **settings):
    """Yield a ready cluster and an API client for each node."""
    cluster = Cluster(free_layout(nodes, directory), disk_reserve_bytes=0, **SHORT_SEGMENTS | settings)
    webs = [ApiClient(port, cluster.password) for port in free_ports(nodes)]
    cluster.extra_args = {place: ["--api-listen", f"127.0.0.1:{web.port}"] for place, web in enumerate(webs)}
    try:
        cluster.start_all()
        cluster.wait_ready()
        if "max_cluster_version" not in settings:
            wait_for_version(cluster)
        yield cluster, webs
    finally:
        kill_cluster(cluster)


def ask(cluster, *words, at=0):
    """Run one command over RESP."""
    with cluster.connect(at) as connection:
        return connection.request(*words)


@contextmanager
def setting(cluster, name, value, at=0):
    """Change a setting for the duration of the ``with`` block."""
    with cluster.connect(at) as connection:
        _, before = connection.request("CONFIG", "GET", name)
        connection.request("CONFIG", "SET", name, value)
        try:
            yield
        finally:
            connection.request("CONFIG", "SET", name, before)
