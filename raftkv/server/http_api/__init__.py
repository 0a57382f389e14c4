"""The HTTP data API (docs/guides/http-api.md). Each request is translated to commands that follow the same path as a RESP client's.

service      handles a request, from the request line to the response
browsers     blocks cross-origin requests from web pages
parsing      parses the target, credentials, parameters and body
routes       one function per route; ``schemas`` holds their types, and ``openapi`` describes both
execution    runs a route's commands, with consistency level, idempotency key and log index
connection   an in-process client connection without a socket
problems     error responses
"""

from raftkv.server.http_api.service import Api

__all__ = ["Api"]
