"""The error for a command that cannot work through the proxy of a sharded cluster."""

from __future__ import annotations

from raftkv.commands.registry import Command
from raftkv.commands.routing import Route
from raftkv.errors import CommandError


def is_refused(command: Command) -> bool:
    """Return whether a command is declared as refused."""
    return command.routing is not None and command.routing.route is Route.REFUSED


def refusal_of(command: Command) -> CommandError:
    """Return the error for a refused command."""
    routing = command.routing
    assert routing is not None
    return CommandError(f"{command.full_name} cannot run through the proxy of a sharded cluster: {routing.remedy}")
