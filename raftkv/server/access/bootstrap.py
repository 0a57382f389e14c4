"""Determines a node's users at startup, from its local cache or, for a new cluster, from its settings."""

from __future__ import annotations

import secrets
from dataclasses import dataclass
from typing import Final

from raftkv.access.rules import apply_rules
from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
from raftkv.config import Settings
from raftkv.errors import InvariantError
from raftkv.machine.users import UserTable
from raftkv.server.access.files import USER_CACHE_FILE, read_acl_file, read_user_cache
from raftkv.server.telemetry import logs

ADMIN: Final = "admin"
_DENY_ALL: Final = UserTable(1 << 63, {DEFAULT_NAME: User()})
"""A user table that denies all logins. Its revision is higher than any real table's, so it stays in force until the
node catches up with a leader.
"""


@dataclass(frozen=True, slots=True)
class BootstrapUsers:
    """The users that a node knows before it reads its log."""

    cached: UserTable
    initial_users: dict[str, User]
    """Users created from the settings. They apply on this node immediately and have yet to be replicated."""


def load_bootstrap_users(settings: Settings) -> BootstrapUsers:
    """Load the cached users and create any initial ones. Raises CommandError if ``aclfile`` is needed and invalid."""
    try:
        known = read_user_cache(settings.data_dir / USER_CACHE_FILE)
    except (OSError, InvariantError) as error:
        logs.get_logger("raftkv.server").error(
            "logins are disabled until this node receives the users from a leader",
            error=getattr(error, "message", str(error)),
        )
        known = _DENY_ALL
    initial_users = read_acl_file(settings.aclfile, {}) if settings.aclfile and not known.revision else {}
    if settings.admin_password and (settings.reset_admin or not known.revision):
        rules = [b"on", b">" + settings.admin_password.encode(), b"role:admin"]
        initial_users[ADMIN] = apply_rules(User(), rules, secrets.token_bytes)
        if not known.revision:
            initial_users.setdefault(DEFAULT_NAME, apply_rules(DEFAULT, [b"resetpass"], secrets.token_bytes))
    return BootstrapUsers(known, initial_users)
