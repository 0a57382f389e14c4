"""The limits of the number of databases, which the settings and the keyspace share."""

from __future__ import annotations

from typing import Final

DATABASES: Final = 16
"""The number of databases with which a keyspace begins."""
DATABASES_MAX: Final = 256
"""Logs and snapshots hold a database's number in one byte."""
