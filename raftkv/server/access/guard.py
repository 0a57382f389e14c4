"""Who each client of this node is, and whether it may do what it asks.

The guard judges by the users that this node knows, from the moment that its port listens. Whether those are the newest is
the business of :mod:`raftkv.server.access.registrar`.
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
    """Of one process."""

    def __init__(self, settings: Settings, clock: Clock, clients: ClientRegistry, metrics: Metrics) -> None:
        self.settings = settings
        self._clock = clock
        self._clients = clients
        self._metrics = metrics
        self._verifier = Verifier()
        self._mark = secrets.token_hex(8).encode()
        """Tells this process' callers of scripts from those of others."""
        self.trail = Trail(settings.node_id, settings.data_dir, clock)
        self.users: Mapping[str, User] = {DEFAULT_NAME: DEFAULT}
        self.proposed: dict[int, Mapping[str, User]] = {}
        """By the id of a client that changes users: what it wants them to be."""
        self.sure = False
        """This node has caught up with a leader since it started, and since it last lost one."""
        self.catch_up: Callable[[], Awaitable[object]] = _at_once
        """Tries to become sure."""

    def shown(self, name: str) -> User:
        """A user as it counts here: where a setting has a password, not just any is right for the default one."""
        user = self.users.get(name, User())
        if name == DEFAULT_NAME and (self.settings.requirepass or self.settings.admin_password):
            return replace(user, nopass=False)
        return user

    # ------------------------------------------------------------ who
    def welcome(self, client: Client) -> None:
        """A client has connected, or starts anew: it is whom its certificate names, or the default user if that needs no
        password, or nobody.
        """
        named, default = self.shown(client.certified), self.shown(DEFAULT_NAME)
        if named.enabled:
            self._become(client, client.certified)
        else:
            self._become(client, DEFAULT_NAME)
            client.authenticated = default.enabled and default.nopass

    def log_in(self, client: Client, word: bytes, password: bytes) -> bool:
        """False when that takes :meth:`log_in_slowly`. Raises AuthError (WRONGPASS)."""
        name = word.decode("utf-8", "surrogateescape")
        if self._is_right(name, password):
            self._become(client, name)
            return True
        if self.users == {DEFAULT_NAME: DEFAULT} and (self.sure or name == DEFAULT_NAME):
            raise self.failed_login(client, word)
        return False

    async def log_in_slowly(self, client: Client, word: bytes, password: bytes) -> None:
        """With a slow hash, or as a user of whom this node has still to hear. Raises AuthError (WRONGPASS)."""
        name = word.decode("utf-8", "surrogateescape")
        studied: tuple[bytes, ...] | None = None
        while (kept := self.shown(name).passwords) != studied:  # they may change meanwhile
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
        """Count and note it; what the client is told."""
        self._metrics.auth_failures += 1
        self._note(client, Refusals("auth", "toplevel", b"AUTH", name[:NAME_BYTES_MAX].decode(errors="replace")))
        return AuthError("invalid username-password pair or user is disabled.", code="WRONGPASS")

    def _become(self, client: Client, name: str) -> None:
        client.user, client.authenticated, client.provisional = name, True, not self.sure
        if not _hold_to(client, self.users[name]):
            client.closing = True

    # ------------------------------------------------------------ changes
    def adopt(self, users: Mapping[str, User], *, same: Collection[str] = ()) -> None:
        """These are the users now. Those named in ``same`` are who they were, although another node has made them."""
        self.users = {DEFAULT_NAME: DEFAULT, **users}
        for client in self._clients:
            with contain("listener", client.close):  # apply calls this
                if client.user in same:
                    _hold_to(client, self.users[client.user])
                if self.may_stay(client):
                    client.reconsider()
                elif client.changes_users:
                    client.closing = True  # its own answer still has to be sent
                else:
                    client.close()

    def may_stay(self, client: Client) -> bool:
        """Give a client the rights that its user has now. False: its connection has to end."""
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
        """Whoever is still logged in when the node becomes sure was let in rightly."""
        if sure != self.sure:
            self.sure = sure
            for client in self._clients:
                client.provisional = False
                client.reconsider()

    # ------------------------------------------------------------ what
    def check(self, client: Client, command: Command, argv: Argv) -> None:
        """Raise AuthError unless the client may run this."""
        if not client.authenticated and "no_auth" not in command.flags:
            raise AuthError("Authentication required.")
        refusal = None if client.rights is None else client.rights.refusal(command, argv)
        if refusal is not None:
            raise DeniedError(refusal, "toplevel" if client.transaction is None else "multi")

    def note(self, client: Client, error: RaftKVError) -> None:
        """The client is answered this. A command may be checked more than once before its turn comes."""
        if isinstance(error, DeniedError):
            self._refused(client, error.context, *error.refusal)

    def limited(self, client: Client, argv: Argv) -> Argv:
        """A data command as it goes on: a script takes the rights of its user along."""
        return argv if client.rights is None else wrapped(argv, client.rights, b"%b:%d" % (self._mark, client.id))

    @contain("listener")
    def refused_in_script(self, caller: bytes, reason: str, what: bytes) -> None:
        """Every replica hears of it; the caller's notes it."""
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
    """What follows the id of a session for a user with limits. Ids can be guessed, and a session keeps replies."""
    return b"" if client.rights is None else hmac.digest(client.account.secret, session, "sha256")[:16].hex().encode()


def _hold_to(client: Client, user: User) -> bool:
    """False when the client listens to, or waits for, what the user may not have."""
    client.account = user
    client.rights = rights = rights_of(user.selectors)
    client.seat.permit = None if rights is None else rights.permit
    if rights is None:
        return True
    return all(rights.refusal(lookup(argv), argv) is None for argv in _going_on(client)) and all(
        rights.may_listen(name, pattern=kind is Kind.PATTERN) for kind in Kind for name in client.listens(kind)
    )


def _going_on(client: Client) -> list[Argv]:
    """The commands by which it is still told something."""
    found = (
        (client.waits_with, client.waits_with),
        (client.follows, client.watches_with),
        (client.monitors, [b"MONITOR"]),
        (client.tracking, [b"CLIENT", b"TRACKING", b"ON"]),
        (client.replica, [b"PSYNC", b"?", b"-1"]),
    )
    return [argv for lasts, argv in found if lasts and argv]
