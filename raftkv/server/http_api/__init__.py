"""The HTTP data API (docs/guides/http-api.md). Each request is translated to commands that follow the same path as a RESP client's.

service      handles a request, from the request line to the response
browsers     blocks cross-origin requests from web pages
parsing      parses the target, credentials, parameters and body
routing      declares routes; ``schemas`` holds their common types, and ``openapi`` describes both
routes/      one module per feature, and one function per route
execution    runs a route's plan, with consistency level, idempotency key and log index
caller       the user of a request, who can connect to any member
streams      server-sent events
connection   client connections to this node, without a socket, and to other members
replies      converts replies of any type to JSON
problems     error responses
"""

from raftkv.server.http_api.service import Api

__all__ = ["Api"]
