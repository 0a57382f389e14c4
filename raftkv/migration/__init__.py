"""Moves data between Redis and raftkv: from RDB and append-only files, or from a running server."""
