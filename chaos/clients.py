"""The two clients that chaos tests use to record how a cluster behaves under faults.

:class:`RedisPyClient` connects to any node, moves to the next node when one does not reply, and never retries a
command. :class:`RaftKVClient` retries each write until it gets a reply, with exactly-once semantics. Both classify
errors as a definite failure (``RefusedError``) or an indeterminate result (``IndeterminateError``). Any other error is
unexpected and is reported.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

import redis
import redis.exceptions
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftkv.cli import tls
from raftkv.client import RaftKV, WatchError
from raftkv.errors import RaftKVError

REDIS_TIMEOUT_S: Final = 3.0
PATIENT_TIMEOUT_S: Final = 15.0
"""Longer than a node's request timeout, so that the client receives the node's own error reply."""
DEADLINE_S: Final = 120.0
"""The deadline of raftkv's client for one operation, including retries. A busy machine is slow to restart nodes."""

_REFUSALS: Final = ("CLUSTERDOWN", "TRYAGAIN", "MOVED", "LOADING", "NOSPACE")
_DOUBTS: Final = ("UNKNOWN", "MISCONF")

CHANGED: Final = "Watched variable changed."
"""The redis-py error message for an EXEC that was aborted because a watched key changed."""

Words: TypeAlias = Sequence[str]


class RefusedError(Exception):
    """The operation definitely did not happen (``fail`` in the history)."""


class DoubtError(Exception):
    """The operation may or may not have happened (``info`` in the history)."""


class Doubt(NamedTuple):
    """An operation of a redis-py client whose outcome is unknown."""

    address: str
    """The address of the node that the client was connected to."""
    disconnected: bool
    """Whether the connection broke, as opposed to an ``UNKNOWN`` reply or a timeout."""
    error: str


class Client(Protocol):
    """A synchronous client that runs one operation at a time."""

    def connect(self) -> None:
        """Connect to a responsive node before an operation is recorded. Raise RefusedError if the load stops first."""
        ...

    def call(self, *words: str) -> Any:
        """Send a command and return its reply."""
        ...

    def batch(self, commands: Sequence[Words], *, atomic: bool) -> list[Any]:
        """Send commands as a pipeline, or as one transaction if ``atomic``, and return their replies.

        In a pipeline, the errors of individual commands are returned among the replies. In a transaction they are
        raised.
        """
        ...

    def change(self, key: str, decide: Callable[[str | None], Sequence[Words]]) -> bool:
        """WATCH and read the string at ``key``, then run the commands that ``decide`` returns in a transaction.

        Return whether the transaction committed. The result is also False if ``decide`` returns no commands.
        """
        ...

    def close(self) -> None: ...


class PlainClient:
    """A redis-py client that connects to the nodes in round-robin order and never retries a command."""

    def __init__(
        self,
        addresses: Sequence[str],
        first: int,
        stopped: threading.Event,
        *,
        database: int = 0,
        password: str = "",
        user: str = "",
        timeout_s: float = REDIS_TIMEOUT_S,
        on_doubt: Callable[[Doubt], None] | None = None,
    ) -> None:
        self._timeout_s = timeout_s
        self._on_doubt = on_doubt
        self._address = ""
        self._nodes = itertools.cycle([*addresses[first:], *addresses[:first]])
        self._stopped = stopped
        self._database = database
        self._user, self._password = user or None, password or None
        self._redis: redis.Redis | None = None

    def connect(self) -> None:
        self._connected()

    def _connected(self) -> redis.Redis:
        while self._redis is None:
            self._address = next(self._nodes)
            host, _, port = self._address.rpartition(":")
            found = redis.Redis(
                host=host, port=int(port), db=self._database, username=self._user, password=self._password, socket_timeout=self._timeout_s,
                socket_connect_timeout=1.0, retry=Retry(NoBackoff(), 0), single_connection_client=False, **tls.arguments(),
            )  # fmt: skip
            try:
                found.ping()
            except (redis.exceptions.RedisError, OSError) as error:
                found.close()
                if self._stopped.wait(0.02):
                    raise RefusedError(f"{self._address}: {error}") from error
            else:
                self._redis = found
        return self._redis

    def call(self, *words: str) -> Any:
        connection = self._connected()
        with self._told():
            return connection.execute_command(*words)  # type: ignore[no-untyped-call]  # redis-py is untyped here

    def batch(self, commands: Sequence[Words], *, atomic: bool) -> list[Any]:
        connection = self._connected()
        with self._told():
            pipeline = connection.pipeline(transaction=atomic)
            for words in commands:
                pipeline.execute_command(*words)  # type: ignore[no-untyped-call]  # redis-py is untyped here
            replies = pipeline.execute(raise_on_error=atomic)
        return [self._judge(one) if isinstance(one, Exception) else one for one in replies]

    def change(self, key: str, decide: Callable[[str | None], Sequence[Words]]) -> bool:
        connection = self._connected()
        sent = False
        try:
            with self._told(), connection.pipeline() as pipeline:
                pipeline.watch(key)  # type: ignore[no-untyped-call]  # redis-py is untyped here
                found: Any = pipeline.execute_command("GET", key)  # type: ignore[no-untyped-call]  # likewise
                commands = decide(text_of(found))
                if not commands:
                    return False
                pipeline.multi()
                for words in commands:
                    pipeline.execute_command(*words)  # type: ignore[no-untyped-call]  # likewise
                sent = True
                pipeline.execute()
                return True
        except redis.exceptions.WatchError as error:
            if str(error) == CHANGED:
                return False
            self.close()  # redis-py also raises WatchError on a lost connection, when EXEC may have run
            if not sent:
                raise RefusedError(str(error)) from error
            raise self._doubt(str(error), disconnected="Timeout" not in str(error)) from error

    def close(self) -> None:
        if self._redis is not None:
            self._redis.close()
            self._redis = None

    @contextmanager
    def _told(self) -> Iterator[None]:
        """Translate redis-py errors into definite failures and indeterminate results."""
        try:
            yield
        except (redis.exceptions.RedisError, OSError) as error:
            verdict = self._judge(error)
            if verdict is error:
                raise
            raise verdict from error

    def _judge(self, error: Exception) -> Exception:
        """Return a RefusedError, an IndeterminateError or the error itself. Disconnect if the node is unusable."""
        if isinstance(error, redis.exceptions.ConnectionError | redis.exceptions.TimeoutError | OSError):
            self.close()
            timed_out = isinstance(error, redis.exceptions.TimeoutError | TimeoutError)
            return self._doubt(repr(error), disconnected=not timed_out)
        if isinstance(error, redis.exceptions.ClusterDownError):  # the node has no leader, or was removed
            self.close()
            return RefusedError(repr(error))
        if isinstance(error, redis.exceptions.TryAgainError):
            return RefusedError(repr(error))
        code = _code_of(str(error))
        if code == "MISCONF":  # the node has halted and replies only with this error
            self.close()
        if code in _DOUBTS:
            return self._doubt(str(error), disconnected=False)
        return RefusedError(str(error)) if code in _REFUSALS else error

    def _doubt(self, error: str, *, disconnected: bool) -> DoubtError:
        if self._on_doubt is not None:
            self._on_doubt(Doubt(self._address, disconnected, error))
        return DoubtError(error)


class OwnClient:
    """raftkv's own client, with one connection to the leader and one session."""

    def __init__(self, addresses: Sequence[str], *, database: int = 0, password: str = "", user: str = "") -> None:
        self._client = RaftKV(
            addresses,
            deadline_s=DEADLINE_S,
            max_connections=1,
            db=database,
            username=user or None,
            password=password or None,
            **tls.arguments(),
        )

    def connect(self) -> None:
        """Do nothing: this client finds the leader by itself."""

    def call(self, *words: str) -> Any:
        with _told():
            return self._client.execute(*words)

    def batch(self, commands: Sequence[Words], *, atomic: bool) -> list[Any]:
        with _told():
            pipeline = self._client.pipeline(transaction=atomic)
            for words in commands:
                pipeline.add(*words)
            replies = pipeline.execute(raise_on_error=atomic)
        return [_judged(one) if isinstance(one, RaftKVError) else one for one in replies]

    def change(self, key: str, decide: Callable[[str | None], Sequence[Words]]) -> bool:
        with _told(), self._client.watch(key) as transaction:
            commands = decide(text_of(transaction.get(key)))
            if not commands:
                return False
            pipeline = transaction.multi()
            for words in commands:
                pipeline.add(*words)
            try:
                pipeline.execute()
            except WatchError:
                return False
            return True

    def close(self) -> None:
        self._client.close()


@contextmanager
def _told() -> Iterator[None]:
    """Translate errors of raftkv's client into definite failures and indeterminate results."""
    try:
        yield
    except RaftKVError as error:
        verdict = _judged(error)
        if verdict is error:
            raise
        raise verdict from error


def _judged(error: RaftKVError) -> Exception:
    if not error.definite:
        return DoubtError(repr(error))
    return RefusedError(repr(error)) if error.code in {*_REFUSALS, "CONNECTION"} else error


def _code_of(text: str) -> str:
    """Return the code of an error message, skipping the prefix that redis-py adds for a command in a pipeline."""
    return text.rpartition(") of pipeline caused error: ")[2].partition(" ")[0]


def text_of(reply: Any) -> str | None:
    """Decode a string reply to text. A nil reply stays None."""
    return None if reply is None else str(reply, "utf-8", "replace") if isinstance(reply, bytes) else str(reply)
