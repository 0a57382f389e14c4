"""The web console (docs/guides/console.md): a page in ``static/`` that is a client of the HTTP API."""

from raftkv.server.console.files import PATH, is_enabled, respond, why_disabled

__all__ = ["PATH", "is_enabled", "respond", "why_disabled"]
