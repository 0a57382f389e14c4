"""The node that a subcommand connects to, and one-line explanations of why connecting failed."""

from __future__ import annotations

import socket
import time
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from typing import Final

from raftkv.admin.connection import Connection, ReplyError, TlsTarget
from raftkv.errors import AuthError, ProtocolError
from raftkv.protocol.typed import ErrorText
from raftkv.tls.errors import PLAIN_CODE, is_tls_failure
from raftkv.util.setting_types import join_address, split_address

TIMEOUT_S: Final = 10.0
START_S: Final = 15.0
"""The timeout of the subcommands that wait for a node to start."""
RETRY_S: Final = 0.1


class ConnectError(ConnectionError):
    """A node cannot be reached. The text names the address, the cause and the remedy."""


def _may_be_starting(error: Exception) -> bool:
    """Return whether ``error`` could be caused by a node that is still starting.

    This includes most network errors. While a node in a container is starting, its host name may not resolve, and the
    container's published port accepts connections and then closes them.
    """
    if isinstance(error, ReplyError):
        return error.code == "LOADING"
    return isinstance(error, OSError) and not is_tls_failure(error.__cause__ or error)


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An address and the credentials for it. Without ``tls_target``, TLS is configured in :mod:`raftkv.admin.tls`."""

    host: str
    port: int
    user: str = ""
    password: str = field(default="", repr=False)
    timeout_s: float = TIMEOUT_S
    retry: bool = False
    """Whether a failed connection is retried until the timeout, for a node that is still starting."""
    tls_target: TlsTarget | None = None

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)

    def at(self, address: str) -> Endpoint:
        """Return the endpoint with these credentials at another ``host:port``."""
        host, port = split_address(address)
        return replace(self, host=host, port=port)

    def connect(self, reply_timeout_s: float | None = None, *, require_login: bool = True) -> Connection:
        """Return an authenticated connection to a responsive node. Raises ConnectError or AuthError.

        Without ``require_login`` a missing password is accepted, because the user may send AUTH later.
        """
        deadline = time.monotonic() + self.timeout_s
        while True:
            try:
                return self._open(reply_timeout_s, require_login=require_login)
            except (OSError, UnicodeError, ProtocolError, ReplyError) as error:
                if not (self.retry and _may_be_starting(error) and time.monotonic() < deadline):
                    raise ConnectError(f"cannot connect to {self.address}: {self._explain(error)}") from error
            time.sleep(RETRY_S)

    def check(self) -> None:
        """Test the connection, to fail fast before handing over to a retrying client. Raises like :meth:`connect`."""
        self.connect().close()

    def missing_password(self) -> AuthError:
        """Return the error to raise for a NOAUTH reply."""
        return AuthError(f"{self.address} requires a password (NOAUTH); use --pass or set RAFTKV_PASSWORD")

    def _open(self, reply_timeout_s: float | None, *, require_login: bool) -> Connection:
        with ExitStack() as stack:
            connection = stack.enter_context(
                Connection(self.host, self.port, timeout_s=self.timeout_s, tls_target=self.tls_target)
            )
            self._handshake(connection, require_login=require_login)
            connection.stream.settimeout(reply_timeout_s)
            stack.pop_all()
        return connection

    def _handshake(self, connection: Connection, *, require_login: bool) -> None:
        # Every user may send HELLO, also to a node that is loading.
        args = ["AUTH", *filter(None, [self.user]), self.password] if self.password else ["HELLO"]
        reply = connection.call(*args)
        if not isinstance(reply, ErrorText):
            return
        error = ReplyError(reply)
        if error.code == "WRONGPASS":
            message = f"{self.address} rejects the password or the user (WRONGPASS); check --pass and --user"
            raise AuthError(message, code=error.code)
        if error.code == "NOAUTH" and require_login:
            raise self.missing_password()
        if self.password or error.code == PLAIN_CODE or "max number of clients" in reply:
            raise error

    def _explain(self, error: Exception) -> str:
        match error:
            case ConnectionRefusedError():
                return "Connection refused; check that the node runs, and check the address"
            case socket.gaierror() | UnicodeError():
                return "unknown host; check the address"
            case TimeoutError():
                return f"no reply within {self.timeout_s:g} s; the node may be frozen or blocked, see --timeout"
            case ConnectionResetError():
                return "the server closed the connection; check the port, and whether it needs --tls"
            case ProtocolError():
                return "it does not speak the Redis protocol; use the node's client port"
        return getattr(error, "strerror", None) or str(error)
