"""The standard gRPC health check, which load balancers and Kubernetes probes call without credentials.

Its messages have one field each, so protobuf's wrapper types have the same encoding.
"""

from __future__ import annotations

from typing import Final

from google.protobuf.wrappers_pb2 import Int32Value, StringValue

from raftkv.health import why_not_serving
from raftkv.server.commands.own_health import own_problems
from raftkv.server.http_api import ProblemError
from raftkv.server.proxy import ProxyHost

PATH: Final = "/grpc.health.v1.Health/Check"
REQUEST_BYTES_MAX: Final = 1024
Request = StringValue
_SERVICE: Final = "raftkv.v1.KV"
_SERVING, _NOT_SERVING = 1, 2


def check(node: ProxyHost | None, request: Request) -> Int32Value:
    """Return the status of the named service, or of the server if the name is empty. Raises ProblemError."""
    if request.value not in {"", _SERVICE}:
        raise ProblemError("NOKEY", f"there is no such service; name {_SERVICE}, or none")
    return Int32Value(value=_NOT_SERVING if node is None or why_not_serving(own_problems(node)) else _SERVING)
