"""``raftkv audit``: merge the audit logs of all members."""

from __future__ import annotations

import json
import sys
from typing import Annotated, Any, Final

import typer

from raftkv.admin.connection import Connection, as_fields
from raftkv.admin.endpoint import Endpoint
from raftkv.errors import RaftKVError
from raftkv.util.setting_types import split_address

TIMEOUT_S: Final = 15.0
_COLUMNS: Final = {
    "CHANGES": ("time", "node", "user", "client", "outcome", "command"),
    "REFUSALS": ("time", "node", "user", "client", "reason", "object", "context", "count"),
}


def audit(
    endpoint: Endpoint,
    refusals: Annotated[bool, typer.Option("--refusals", help="Show denied requests instead of changes.")] = False,
    count: Annotated[int, typer.Option("--count", "-n", min=1, help="Number of records, newest only.")] = 100,
    as_json: Annotated[bool, typer.Option("--json", help="One line of JSON for each record.")] = False,
) -> None:
    """Show who changed users, members and settings, across all members. Exit code 1 if a member could not be
    queried.
    """
    from raftkv.cli.tables import table

    log_name, missing = "REFUSALS" if refusals else "CHANGES", []

    def query(name: str, address: str, *words: str | int) -> Any:
        try:
            with Connection(*split_address(address), timeout_s=TIMEOUT_S) as connection:
                connection.handshake(user=endpoint.user, password=endpoint.password)
                return connection.request(*words)
        except (RaftKVError, OSError, ValueError) as error:
            missing.append(f"raftkv audit: {name} is missing: {error if address else 'its address is not known'}")
            return []

    endpoint.check()
    first = endpoint.address
    addresses = _members(query(first, first, "RAFT.MEMBERS"))
    found = [
        as_fields(item) for name, at in addresses.items() for item in query(name, at, "RAFT.AUDIT", log_name, count)
    ]
    found = sorted(found, key=lambda item: item["time"])[-count:]
    if found and as_json:
        print("\n".join(map(json.dumps, found)))
    elif found:
        print(
            table(
                _COLUMNS[log_name], [[_escape_unprintable(item[name]) for name in _COLUMNS[log_name]] for item in found]
            )
        )
    if missing:
        print("\n".join(missing), file=sys.stderr)
        raise typer.Exit(1)


def _members(reply: list[Any]) -> dict[str, str]:
    members = dict(zip(reply[::2], reply[1::2], strict=True)).get(b"members", [])
    return {item["node"]: item["client_address"] for item in map(as_fields, members)}


def _escape_unprintable(text: str) -> str:
    """Escape unprintable text. User names of failed logins are untrusted and may contain terminal escape sequences."""
    return text if text.isprintable() else ascii(text)
