"""Data over HTTP (docs/http.md). A request becomes commands, and these take the way of any client's.

service    a request's way, from its first line to its answer
browsers   which pages may ask
reading    target, credentials, parameters and body, as tools really send them
routes     one declaration and one function for each; ``shapes`` are their types, ``openapi`` describes both
running    the commands of a route, with consistency, idempotency key and log index
line       a client's connection without a socket
problems   errors
"""

from raftkv.server.api.service import Api

__all__ = ["Api"]
