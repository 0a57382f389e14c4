"""Keeps users, loaded scripts, functions and index definitions the same on all shards (:mod:`raftkv.machine.catalog`)."""

from raftkv.server.catalog.service import CatalogService

__all__ = ["CatalogService"]
