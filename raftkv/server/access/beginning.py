"""Determines a node's users at startup, from its local cache or, for a new cluster, from its settings."""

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
"""Denies all logins. Its revision outranks any real one, so it applies until the node catches up with a leader."""


@dataclass(frozen=True, slots=True)
class Beginning:
    """The users that a node knows before it reads its log."""

    known: Roster
    founders: dict[str, User]
    """Users created from the settings. They apply on this node immediately and have yet to be replicated."""


def begin(settings: Settings) -> Beginning:
    """Load the cached users and create any initial ones. Raises CommandError if ``aclfile`` is needed and invalid."""
    try:
        known = read_copy(settings.data_dir / COPY)
    except (OSError, InvariantError) as error:
        logs.get_logger("raftkv.server").error(
            "logins are disabled until this node receives the users from a leader", error=getattr(error, "message", str(error))
        )
        known = _NOBODY
    founders = read_acl_file(settings.aclfile, {}) if settings.aclfile and not known.revision else {}
    if settings.admin_password and (settings.reset_admin or not known.revision):
        rules = [b"on", b">" + settings.admin_password.encode(), b"role:admin"]
        founders[ADMIN] = changed(User(), rules, secrets.token_bytes)
        if not known.revision:
            founders.setdefault(DEFAULT_NAME, changed(DEFAULT, [b"resetpass"], secrets.token_bytes))
    return Beginning(known, founders)
