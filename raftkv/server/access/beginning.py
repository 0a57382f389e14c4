"""The users that a node starts with: those that it knew, or the first ones, which its settings name."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Final

from raftkv.access.rules import changed
from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
from raftkv.config import Settings
from raftkv.errors import InvariantError
from raftkv.machine.users import Roster
from raftkv.server.access.files import COPY, read_acl_file, read_copy
from raftkv.server.telemetry import logs

ADMIN: Final = "admin"
_NOBODY: Final = Roster(1 << 63, {DEFAULT_NAME: User()})
"""Newer than any: it stands until the node has caught up with a leader."""


@dataclass(frozen=True, slots=True)
class Beginning:
    """Known before the log is read."""

    known: Roster
    founders: dict[str, User]
    """They count at this node at once, and are still to be brought into the cluster."""


def begin(settings: Settings) -> Beginning:
    """Raises CommandError when ``aclfile`` is needed and wrong."""
    try:
        known = read_copy(settings.data_dir / COPY)
    except (OSError, InvariantError) as error:
        logs.get_logger("raftkv.server").error(
            "nobody can log in until this node has the users from a leader", error=getattr(error, "message", str(error))
        )
        known = _NOBODY
    founders = read_acl_file(settings.aclfile, {}) if settings.aclfile and not known.revision else {}
    if settings.admin_password and (settings.reset_admin or not known.revision):
        rules = [b"on", b">" + settings.admin_password.encode(), b"role:admin"]
        founders[ADMIN] = changed(User(), rules, secrets.token_bytes)
        if not known.revision:
            founders.setdefault(DEFAULT_NAME, changed(DEFAULT, [b"resetpass"], secrets.token_bytes))
    return Beginning(known, founders)
