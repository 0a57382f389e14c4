"""The HTTP data API (docs/guides/http-api.md). Each request is translated to commands that follow the same path as a RESP client's.

service      handles a request, from the request line to the response
browsers     blocks cross-origin requests from web pages
parsing      parses the target, credentials, parameters and body
routing      declares routes; ``schemas`` holds their common types, and ``openapi`` describes both
routes/      one module per feature, and one function per route
execution    runs a route's plan, with consistency level, idempotency key and log index
batches      checks and runs batches of arbitrary commands
caller       the user of a request, who can connect to any member
streams      server-sent events
connection   client connections to this node, without a socket, and to other members
buffers      counts bodies towards ``maxmemory_clients``
replies      converts replies of any type to JSON
problems     error responses

Everything exported besides ``Api`` is shared with the gRPC API.
"""

from raftkv.server.http_api.batches import BATCH_TIMEOUT_S, COMMANDS_MAX, check_batch
from raftkv.server.http_api.buffers import MessageBuffer
from raftkv.server.http_api.connection import LocalConnection, too_large
from raftkv.server.http_api.execution import log_in, not_eventual, run
from raftkv.server.http_api.parsing import (
    BODY_TIMEOUT_S,
    check_idempotency_key,
    convert_parameters,
    parse_authorization,
)
from raftkv.server.http_api.problems import (
    DETAIL_CHARACTERS_MAX,
    ProblemError,
    internal_problem,
    not_serving,
    to_problem,
)
from raftkv.server.http_api.routing import Plan
from raftkv.server.http_api.schemas import BATCH_MAX, INDEX, REPLAYED, QueryParams, ReadParams
from raftkv.server.http_api.service import Api
from raftkv.server.http_api.streams import STALLED_S

__all__ = [
    "BATCH_MAX",
    "BATCH_TIMEOUT_S",
    "BODY_TIMEOUT_S",
    "COMMANDS_MAX",
    "DETAIL_CHARACTERS_MAX",
    "INDEX",
    "REPLAYED",
    "STALLED_S",
    "Api",
    "LocalConnection",
    "MessageBuffer",
    "Plan",
    "ProblemError",
    "QueryParams",
    "ReadParams",
    "check_batch",
    "check_idempotency_key",
    "convert_parameters",
    "internal_problem",
    "log_in",
    "not_eventual",
    "not_serving",
    "parse_authorization",
    "run",
    "to_problem",
    "too_large",
]
