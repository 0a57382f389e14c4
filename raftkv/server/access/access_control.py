"""Authenticates this node's clients and checks their permissions.

Checks use the users that this node currently knows, from the moment its port is open.
:mod:`raftkv.server.access.acl_replicator` is responsible for keeping those users up to date.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping

from msgspec.structs import replace

from raftkv.access.passwords import same_secret
from raftkv.access.permissions import Refusal, rights_of
from raftkv.access.rules import NAME_BYTES_MAX
from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.config import Settings
from raftkv.errors import AuthError, NoLeaderError, RaftKVError
from raftkv.server.access.audit_log import AclLogEntry, AuditLog
from raftkv.server.access.node_secrets import NodeSecrets
from raftkv.server.access.verifier import PasswordVerifier
from raftkv.server.access.without_users import runs_without_users
from raftkv.server.client_state import Client, ClientRegistry, SubscriptionType, describe_client
from raftkv.server.runtime import Component
from raftkv.server.telemetry import Metrics, contain, logs
from raftkv.util.clock import Clock


class DeniedError(AuthError):
    """The user may not run the command."""

    code = "NOPERM"

    def __init__(self, refusal: Refusal, context: str) -> None:
        self.refusal, self.context = refusal, context
        if refusal.reason == "command":
            super().__init__(f"this user has no permissions to run the '{refusal.name.decode()}' command")
        else:
            super().__init__(f"this user has no permissions to access one of the {refusal.reason}s used as arguments")


async def _do_nothing() -> None:
    return None


class AccessControl(Component):
    """Authenticates and authorizes the clients of one node, and records denials in the audit log."""

    def __init__(self, settings: Settings, clock: Clock, clients: ClientRegistry, metrics: Metrics) -> None:
        self.settings = settings
        self._clock = clock
        self._clients = clients
        self._metrics = metrics
        self.secrets = NodeSecrets(settings, logs.get_logger("raftkv.server"), clock.monotonic)
        self._verifier = PasswordVerifier()
        self._process_token = secrets.token_hex(8).encode()
        """A random token that distinguishes this process's script callers from those of other processes."""
        self.audit_log = AuditLog(settings.node_id, settings.data_dir, clock)
        self.users: Mapping[str, User] = {DEFAULT_NAME: DEFAULT}
        self.proposed: dict[int, Mapping[str, User]] = {}
        """The users that each in-flight ACL change proposes, keyed by the id of the client making the change."""
        self.lacks_users = ""
        """Why this node does not have its cluster's users; empty if it has them, even if they may be outdated."""
        self.up_to_date = False
        """Whether this node's copy of the ACL users is current: the node has caught up with a leader since it started
        and since it last lost its leader.
        """
        self.catch_up: Callable[[], Awaitable[object]] = _do_nothing
        """A callback that tries to catch up with the leader, which sets ``up_to_date``."""

    def apply_settings(self, settings: Settings) -> None:
        self.settings = settings
        self.secrets.apply_settings(settings)

    def effective_user(self, name: str) -> User:
        """Return the ACL user ``name`` as this node enforces it. If this node's settings include ``requirepass`` or
        ``admin_password``, the default user needs a password even if its ACL says ``nopass``.
        """
        user = self.users.get(name, User())
        if name == DEFAULT_NAME and (self.secrets.password.values or self.settings.admin_password):
            return replace(user, nopass=False)
        return user

    # ------------------------------------------------------------ authentication
    def init_client(self, client: Client) -> None:
        """Set the initial user of a new or reset connection.

        The client is authenticated as the user named by its certificate, or else as the default user if that needs no
        password. Otherwise it is unauthenticated.
        """
        named, default = self.effective_user(client.certificate_user), self.effective_user(DEFAULT_NAME)
        if named.enabled:
            self._set_user(client, client.certificate_user)
        else:
            self._set_user(client, DEFAULT_NAME)
            client.authenticated = default.enabled and default.nopass

    def log_in(self, client: Client, word: bytes, password: bytes) -> bool:
        """Try to log the client in as the user named ``word``, without blocking.

        Return True on success. Return False if the answer requires waiting, for a slow password hash or for pending ACL
        changes; the caller must then use :meth:`log_in_async`. Raises AuthError (WRONGPASS).
        """
        name = word.decode("utf-8", "surrogateescape")
        if self._password_matches(name, password):
            self._set_user(client, name)
            return True
        if self.users == {DEFAULT_NAME: DEFAULT} and (self.up_to_date or name == DEFAULT_NAME):
            raise self.failed_login(client, word)
        return False

    async def log_in_async(self, client: Client, word: bytes, password: bytes) -> None:
        """Log the client in as the user named ``word``, when that has to wait: for a slow password hash, or for this
        node to apply the ACL change that creates the user.

        Raises AuthError (WRONGPASS).
        """
        name = word.decode("utf-8", "surrogateescape")
        verified: tuple[bytes, ...] | None = None
        while (hashes := self.effective_user(name).passwords) != verified:  # the passwords may change during the wait
            verified = hashes
            await self._verifier.verify_slow(password, hashes, client.address.rpartition(":")[0])
            if not (self.up_to_date or self._password_matches(name, password)):
                await self.catch_up()
        if not self._password_matches(name, password):
            raise self.failed_login(client, word)
        self._set_user(client, name)

    def _password_matches(self, name: str, password: bytes) -> bool:
        user, required = self.effective_user(name), self.secrets.password.values
        if not user.enabled:
            return False
        if name == DEFAULT_NAME and any(same_secret(password, value.encode()) for value in required):
            return True
        return user.nopass or self._verifier.matches_fast(password, user.passwords)

    def failed_login(self, client: Client, name: bytes) -> AuthError:
        """Record a failed login and return the error to send to the client."""
        self._metrics.auth_failures += 1
        self._record(client, AclLogEntry("auth", "toplevel", b"AUTH", name[:NAME_BYTES_MAX].decode(errors="replace")))
        return AuthError("invalid username-password pair or user is disabled.", code="WRONGPASS")

    def _set_user(self, client: Client, name: str) -> None:
        client.user, client.authenticated, client.provisional = name, True, not self.up_to_date
        if not _apply_user(client, self.users[name]):
            client.closing = True

    # ------------------------------------------------------------ changes
    def replace_users(self, users: Mapping[str, User], *, same: Collection[str] = ()) -> None:
        """Replace this node's ACL users, and disconnect the clients that may no longer stay logged in.

        If a user was deleted and created again, that user's clients are normally disconnected. ``same`` names the users
        that are exempt from this rule. The exemption is for the initial users, which each node creates from its
        settings. If another node commits its copy of such a user first, that copy replaces the local one and would look
        like a recreated user.
        """
        self.users = {DEFAULT_NAME: DEFAULT, **users}
        for client in self._clients:
            with contain("listener", client.close):  # called from apply
                if client.user in same:
                    _apply_user(client, self.users[client.user])
                if self.refresh_client(client):
                    client.refresh_dispatch()
                elif client.acl_change_pending:
                    client.closing = True  # the reply to its own ACL change must still be sent
                else:
                    client.close()

    def refresh_client(self, client: Client) -> bool:
        """Apply the user's current permissions to a client. Return False if the client must be disconnected."""
        before, user = client.account, self.users.get(client.user)
        if not client.authenticated or user == before:
            return True
        if user is None or client.provisional or (user.secret != before.secret and client.user != DEFAULT_NAME):
            return False
        had_no_password = before.nopass and not (client.user == DEFAULT_NAME and self.secrets.password.values)
        locked_out = (before.enabled and not user.enabled) or (had_no_password and not user.nopass)
        own_change = self.proposed.get(client.id, {}).get(client.user) == user
        return _apply_user(client, user) and (own_change or not locked_out)

    def set_up_to_date(self, up_to_date: bool) -> None:
        """Record whether this node's copy of the ACL users is current.

        Whenever ``up_to_date`` changes, each client's ``provisional`` flag is cleared. That flag marks a client that
        logged in against a possibly stale copy.
        """
        if up_to_date != self.up_to_date:
            self.up_to_date, self.lacks_users = up_to_date, ""
            for client in self._clients:
                client.provisional = False
                client.refresh_dispatch()

    def withhold(self, reason: str) -> None:
        """Refuse every command that needs the users until they are up to date, and end those in progress."""
        self.up_to_date, self.lacks_users = False, reason
        for client in self._clients:
            client.refresh_dispatch()
            if _ongoing_commands(client) or any(map(client.subscribed, SubscriptionType)):
                client.close()

    # ------------------------------------------------------------ authorization
    def is_withheld(self, client: Client, command: Command, argv: Argv) -> bool:
        """Return whether the command cannot run before this node has its cluster's users."""
        return bool(self.lacks_users) and not runs_without_users(
            command, argv, has_password=not self.effective_user(client.user).nopass
        )

    def check(self, client: Client, command: Command, argv: Argv) -> None:
        """Raise AuthError if the client may not run the command, or NoLeaderError if this node cannot tell."""
        if not client.authenticated and "no_auth" not in command.flags:
            raise AuthError("Authentication required.")
        if self.lacks_users and self.is_withheld(client, command, argv):
            raise NoLeaderError(f"{self.lacks_users}; nothing was done")
        refusal = None if client.rights is None else client.rights.refusal(command, argv)
        if refusal is not None:
            raise DeniedError(refusal, "toplevel" if client.transaction is None else "multi")

    def record_denial(self, client: Client, error: RaftKVError) -> None:
        """Record an ACL denial. Call this when the denial's error is sent to the client.

        :meth:`check` does not record denials, because one command may be checked several times.
        """
        if isinstance(error, DeniedError):
            self._refused(client, error.context, *error.refusal)

    def caller_name(self, client: Client) -> bytes:
        """Return the name by which :meth:`refused_in_script` finds the client."""
        return b"%b:%d" % (self._process_token, client.id)

    @contain("listener")
    def refused_in_script(self, caller: bytes, reason: str, what: bytes) -> None:
        """Record that an ACL denied a command inside a script.

        Every replica runs the script and calls this method. Only the node to which the calling client is connected
        records the denial.
        """
        mark, _, number = caller.partition(b":")
        client = self._clients.get(int(number[:20])) if mark == self._process_token and number.isdigit() else None
        if client is not None:
            self._refused(client, "lua", reason, what)

    def _refused(self, client: Client, context: str, reason: str, what: bytes) -> None:
        self._metrics.access_denied += 1
        self._record(client, AclLogEntry(reason, context, what, client.user))

    def _record(self, client: Client, refusal: AclLogEntry) -> None:
        refusal.client = describe_client(client, self._clock.monotonic())
        self.audit_log.record_refusal(refusal, client.address, self.settings.acllog_max_len)


def session_signature(client: Client, session: bytes) -> bytes:
    """Return the HMAC that ties a session id to the client's ACL user, or empty bytes if the user is unrestricted.

    Session ids are guessable and sessions store replies, so without the HMAC one user could read another user's
    replies.
    """
    return b"" if client.rights is None else hmac.digest(client.account.secret, session, "sha256")[:16].hex().encode()


def _apply_user(client: Client, user: User) -> bool:
    """Give the client the ACL permissions of ``user``. Return False if the new permissions forbid one of the client's
    active subscriptions or ongoing commands.
    """
    client.account = user
    client.rights = rights = rights_of(user.selectors)
    client.socket_state.permit = None if rights is None else rights.permit
    if rights is None:
        return True
    return all(rights.refusal(lookup(argv), argv) is None for argv in _ongoing_commands(client)) and all(
        rights.may_subscribe(name, pattern=kind is SubscriptionType.PATTERN)
        for kind in SubscriptionType
        for name in client.subscribed(kind)
    )


def _ongoing_commands(client: Client) -> list[Argv]:
    """Return the client's ongoing commands: a blocked command, a watch, MONITOR, tracking or replication."""
    found = (
        (client.blocked_command, client.blocked_command),
        (client.is_watcher, client.watch_command),
        (client.is_monitor, [b"MONITOR"]),
        (client.tracking, [b"CLIENT", b"TRACKING", b"ON"]),
        (client.replica, [b"PSYNC", b"?", b"-1"]),
    )
    return [argv for lasts, argv in found if lasts and argv]
