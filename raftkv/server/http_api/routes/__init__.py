"""The API routes, one module per feature. Importing a module declares its routes."""

from raftkv.server.http_api.routes import (
    browse,
    cluster,
    commands,
    diagnostics,
    editing,
    eventual,
    faults,
    history,
    identity,
    load,
    shards,
    values,
)
from raftkv.server.http_api.routing import ROUTES

__all__ = [
    "ROUTES",
    "browse",
    "cluster",
    "commands",
    "diagnostics",
    "editing",
    "eventual",
    "faults",
    "history",
    "identity",
    "load",
    "shards",
    "values",
]
