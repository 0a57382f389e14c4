"""Authenticates this node's clients and checks their permissions.

Checks use the users that this node currently knows, from the moment its port is open.
:mod:`raftkv.server.access.registrar` is responsible for keeping those users up to date.
"""

from __future__ import annotations

import hmac
import secrets
from collections.abc import Awaitable, Callable, Collection, Mapping

from msgspec.structs import replace

from raftkv.access.passwords import same_secret
from raftkv.access.rights import Refusal, rights_of
from raftkv.access.rules import NAME_BYTES_MAX
from raftkv.access.scripts import wrapped
from raftkv.access.users import DEFAULT, DEFAULT_NAME, User
from raftkv.clock import Clock
from raftkv.commands.registry import Argv, Command, lookup
from raftkv.config import Settings
from raftkv.errors import AuthError, RaftKVError
from raftkv.server.access.trail import Refusals, Trail
from raftkv.server.access.verifier import Verifier
from raftkv.server.clients import Client, ClientRegistry, Kind, describe_client
from raftkv.server.telemetry import Metrics, contain


class DeniedError(AuthError):
    """The user may not run the command."""

    code = "NOPERM"

    def __init__(self, refusal: Refusal, context: str) -> None:
        self.refusal, self.context = refusal, context
        if refusal.reason == "command":
            super().__init__(f"this user has no permissions to run the '{refusal.what.decode()}' command")
        else:
            super().__init__(f"this user has no permissions to access one of the {refusal.reason}s used as arguments")


async def _at_once() -> None:
    return None


class Guard:
    """Authenticates and authorizes the clients of one node, and records denials in the audit log."""

    def __init__(self, settings: Settings, clock: Clock, clients: ClientRegistry, metrics: Metrics) -> None:
        self.settings = settings
        self._clock = clock
        self._clients = clients
        self._metrics = metrics
        self._verifier = Verifier()
        self._mark = secrets.token_hex(8).encode()
        """A random token that distinguishes this process's script callers from those of other processes."""
        self.trail = Trail(settings.node_id, settings.data_dir, clock)
        self.users: Mapping[str, User] = {DEFAULT_NAME: DEFAULT}
        self.proposed: dict[int, Mapping[str, User]] = {}
        """The users that each in-flight ACL change proposes, keyed by the id of the client making the change."""
        self.sure = False
        """Whether this node has caught up with a leader since it started and since it last lost its leader."""
        self.catch_up: Callable[[], Awaitable[object]] = _at_once
        """A callback that tries to catch up with the leader, which sets ``up_to_date``."""

    def shown(self, name: str) -> User:
        """Return a user as enforced on this node. A password in the settings turns off ``nopass`` for the
        default user.
        """
        user = self.users.get(name, User())
        if name == DEFAULT_NAME and (self.settings.requirepass or self.settings.admin_password):
            return replace(user, nopass=False)
        return user

    # ------------------------------------------------------------ authentication
    def welcome(self, client: Client) -> None:
        """Set the initial user of a new or reset connection.

        The client is authenticated as the user named by its certificate, or else as the default user if that needs no
        password. Otherwise it is unauthenticated.
        """
        named, default = self.shown(client.certified), self.shown(DEFAULT_NAME)
        if named.enabled:
            self._become(client, client.certified)
        else:
            self._become(client, DEFAULT_NAME)
            client.authenticated = default.enabled and default.nopass

    def log_in(self, client: Client, word: bytes, password: bytes) -> bool:
        """Try to log in without blocking. Return False if :meth:`log_in_async` is needed. Raises AuthError
        (WRONGPASS).
        """
        name = word.decode("utf-8", "surrogateescape")
        if self._is_right(name, password):
            self._become(client, name)
            return True
        if self.users == {DEFAULT_NAME: DEFAULT} and (self.sure or name == DEFAULT_NAME):
            raise self.failed_login(client, word)
        return False

    async def log_in_slowly(self, client: Client, word: bytes, password: bytes) -> None:
        """Log in when that needs a slow hash, or a user that this node has not yet applied. Raises AuthError
        (WRONGPASS).
        """
        name = word.decode("utf-8", "surrogateescape")
        studied: tuple[bytes, ...] | None = None
        while (kept := self.shown(name).passwords) != studied:  # the passwords may change during the wait
            studied = kept
            await self._verifier.study(password, kept, client.address.rpartition(":")[0])
            if not (self.sure or self._is_right(name, password)):
                await self.catch_up()
        if not self._is_right(name, password):
            raise self.failed_login(client, word)
        self._become(client, name)

    def _is_right(self, name: str, password: bytes) -> bool:
        user, required = self.shown(name), self.settings.requirepass
        if not user.enabled:
            return False
        if name == DEFAULT_NAME and required and same_secret(password, required.encode()):
            return True
        return user.nopass or self._verifier.recognises(password, user.passwords)

    def failed_login(self, client: Client, name: bytes) -> AuthError:
        """Record a failed login and return the error to send to the client."""
        self._metrics.auth_failures += 1
        self._note(client, Refusals("auth", "toplevel", b"AUTH", name[:NAME_BYTES_MAX].decode(errors="replace")))
        return AuthError("invalid username-password pair or user is disabled.", code="WRONGPASS")

    def _become(self, client: Client, name: str) -> None:
        client.user, client.authenticated, client.provisional = name, True, not self.sure
        if not _hold_to(client, self.users[name]):
            client.closing = True

    # ------------------------------------------------------------ changes
    def adopt(self, users: Mapping[str, User], *, same: Collection[str] = ()) -> None:
        """Replace the users and re-check every client.

        Users named in ``same`` keep their identity even though another node created them.
        """
        self.users = {DEFAULT_NAME: DEFAULT, **users}
        for client in self._clients:
            with contain("listener", client.close):  # called from apply
                if client.user in same:
                    _hold_to(client, self.users[client.user])
                if self.may_stay(client):
                    client.reconsider()
                elif client.changes_users:
                    client.closing = True  # the reply to its own ACL change must still be sent
                else:
                    client.close()

    def may_stay(self, client: Client) -> bool:
        """Apply the user's current permissions to a client. Return False if the client must be disconnected."""
        before, user = client.account, self.users.get(client.user)
        if not client.authenticated or user == before:
            return True
        if user is None or client.provisional or (user.secret != before.secret and client.user != DEFAULT_NAME):
            return False
        gave_none = before.nopass and not (client.user == DEFAULT_NAME and self.settings.requirepass)
        locked_out = (before.enabled and not user.enabled) or (gave_none and not user.nopass)
        by_itself = self.proposed.get(client.id, {}).get(client.user) == user
        return _hold_to(client, user) and (by_itself or not locked_out)

    def set_sure(self, sure: bool) -> None:
        """Record whether the users are up to date. Clients still logged in at that point are no longer provisional."""
        if sure != self.sure:
            self.sure = sure
            for client in self._clients:
                client.provisional = False
                client.reconsider()

    # ------------------------------------------------------------ authorization
    def check(self, client: Client, command: Command, argv: Argv) -> None:
        """Raise AuthError unless the client may run the command."""
        if not client.authenticated and "no_auth" not in command.flags:
            raise AuthError("Authentication required.")
        refusal = None if client.rights is None else client.rights.refusal(command, argv)
        if refusal is not None:
            raise DeniedError(refusal, "toplevel" if client.transaction is None else "multi")

    def note(self, client: Client, error: RaftKVError) -> None:
        """Record a denial when its error is sent. :meth:`check` cannot, because it may run several times per
        command.
        """
        if isinstance(error, DeniedError):
            self._refused(client, error.context, *error.refusal)

    def limited(self, client: Client, argv: Argv) -> Argv:
        """Return a data command ready to propose. A restricted user's script is wrapped with the user's permissions."""
        return argv if client.rights is None else wrapped(argv, client.rights, b"%b:%d" % (self._mark, client.id))

    @contain("listener")
    def refused_in_script(self, caller: bytes, reason: str, what: bytes) -> None:
        """Record a denial inside a script. Every replica calls this, but only the caller's node records it."""
        mark, _, number = caller.partition(b":")
        client = self._clients.get(int(number[:20])) if mark == self._mark and number.isdigit() else None
        if client is not None:
            self._refused(client, "lua", reason, what)

    def _refused(self, client: Client, context: str, reason: str, what: bytes) -> None:
        self._metrics.access_denied += 1
        self._note(client, Refusals(reason, context, what, client.user))

    def _note(self, client: Client, refusal: Refusals) -> None:
        refusal.client = describe_client(client, self._clock.monotonic())
        self.trail.refused(refusal, client.address, self.settings.acllog_max_len)


def signature(client: Client, session: bytes) -> bytes:
    """Return the HMAC appended to a restricted user's session id. Ids are guessable, and sessions store replies."""
    return b"" if client.rights is None else hmac.digest(client.account.secret, session, "sha256")[:16].hex().encode()


def _hold_to(client: Client, user: User) -> bool:
    """Give the client the user's permissions. Return False if they forbid an active subscription or command."""
    client.account = user
    client.rights = rights = rights_of(user.selectors)
    client.seat.permit = None if rights is None else rights.permit
    if rights is None:
        return True
    return all(rights.refusal(lookup(argv), argv) is None for argv in _going_on(client)) and all(
        rights.may_listen(name, pattern=kind is Kind.PATTERN) for kind in Kind for name in client.listens(kind)
    )


def _going_on(client: Client) -> list[Argv]:
    """Return the client's ongoing commands: a blocked command, a watch, MONITOR, tracking or replication."""
    found = (
        (client.waits_with, client.waits_with),
        (client.follows, client.watches_with),
        (client.monitors, [b"MONITOR"]),
        (client.tracking, [b"CLIENT", b"TRACKING", b"ON"]),
        (client.replica, [b"PSYNC", b"?", b"-1"]),
    )
    return [argv for lasts, argv in found if lasts and argv]
