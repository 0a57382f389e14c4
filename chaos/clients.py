"""The clients that chaos tests use to record how a cluster behaves under faults.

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
import redis.cluster
import redis.exceptions
from redis.backoff import NoBackoff
from redis.retry import Retry

from raftkv.admin import tls
from raftkv.client import RaftKV, ResponseError, WatchError
from raftkv.errors import RaftKVError

REDIS_TIMEOUT_S: Final = 3.0
LONG_TIMEOUT_S: Final = 15.0
"""Longer than a node's request timeout, so that the client receives the node's own error reply."""
DEADLINE_S: Final = 120.0
"""The deadline of raftkv's client for one operation, including retries. A busy machine is slow to restart nodes."""

_DEFINITE_CODES: Final = ("CLUSTERDOWN", "TRYAGAIN", "MOVED", "LOADING", "NOSPACE")
_INDETERMINATE_CODES: Final = ("UNKNOWN", "MISCONF")
_REDIS_ERRORS: Final = (redis.exceptions.RedisError, redis.exceptions.RedisClusterException, OSError)

WATCH_ABORTED: Final = "Watched variable changed."
"""The redis-py error message for an EXEC that was aborted because a watched key changed."""

Arguments: TypeAlias = Sequence[str]
Decision: TypeAlias = Callable[[list[Any]], Sequence[Arguments]]
"""Takes the replies to the reads of an optimistic transaction, and returns the commands to commit."""


class RefusedError(Exception):
    """The operation definitely did not happen (``fail`` in the history)."""


class IndeterminateError(Exception):
    """The operation may or may not have happened (``info`` in the history)."""


class IndeterminateResult(NamedTuple):
    """An operation of a redis-py client whose outcome is unknown."""

    address: str
    """The address of the node that the client was connected to."""
    disconnected: bool
    """Whether the connection broke, as opposed to an ``UNKNOWN`` reply or a timeout."""
    error: str


class Client(Protocol):
    """A synchronous client that runs one operation at a time."""

    def connect(self) -> None:
        """Connect to a responsive node. This is called before an operation is recorded in the history.

        Raise RefusedError if the workload is stopped before any node responds.
        """
        ...

    def call(self, *args: str) -> Any:
        """Send a command and return its reply."""
        ...

    def batch(self, commands: Sequence[Arguments], *, atomic: bool) -> list[Any]:
        """Send commands as a pipeline, or as one transaction if ``atomic``, and return their replies.

        In a pipeline, the errors of individual commands are returned among the replies. In a transaction they are
        raised.
        """
        ...

    def watch(self, reads: Sequence[Arguments], decide: Decision) -> list[Any] | None:
        """WATCH the key of each read, send the reads, and run the commands that ``decide`` returns in a transaction.

        Return the replies to the reads and the commands, or None if a watched key changed or there were no commands.
        """
        ...

    def close(self) -> None: ...


class RedisPyClient:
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
        on_indeterminate: Callable[[IndeterminateResult], None] | None = None,
    ) -> None:
        self._timeout_s = timeout_s
        self._on_indeterminate = on_indeterminate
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
            options = {
                "username": self._user,
                "password": self._password,
                "socket_timeout": self._timeout_s,
                "socket_connect_timeout": 1.0,
                "retry": Retry(NoBackoff(), 0),
            }
            try:
                self._redis = self._open(host, int(port), options | tls.arguments())
            except _REDIS_ERRORS as error:
                if self._stopped.wait(0.02):
                    raise RefusedError(f"{self._address}: {error}") from error
        return self._redis

    def _open(self, host: str, port: int, options: dict[str, Any]) -> Any:
        """Return a redis-py client for a node that has responded."""
        found = redis.Redis(host=host, port=port, db=self._database, single_connection_client=False, **options)
        try:
            found.ping()
        except _REDIS_ERRORS:
            found.close()
            raise
        return found

    def call(self, *args: str) -> Any:
        connection = self._connected()
        with self._classified_errors():
            return connection.execute_command(*args)  # type: ignore[no-untyped-call]  # redis-py is untyped here

    def batch(self, commands: Sequence[Arguments], *, atomic: bool) -> list[Any]:
        connection = self._connected()
        with self._classified_errors():
            pipeline = connection.pipeline(transaction=atomic)
            for args in commands:
                pipeline.execute_command(*args)  # type: ignore[no-untyped-call]  # redis-py is untyped here
            replies = pipeline.execute(raise_on_error=atomic)
        return [self._classify(reply) if isinstance(reply, Exception) else reply for reply in replies]

    def watch(self, reads: Sequence[Arguments], decide: Decision) -> list[Any] | None:
        connection = self._connected()
        sent = False
        try:
            with self._classified_errors(), connection.pipeline(transaction=True) as pipeline:
                pipeline.watch(*(args[1] for args in reads))  # type: ignore[no-untyped-call]  # redis-py is untyped here
                found: list[Any] = [pipeline.execute_command(*args) for args in reads]  # type: ignore[no-untyped-call]  # likewise
                commands = decide(found)
                if not commands:
                    return None
                pipeline.multi()
                for args in commands:
                    pipeline.execute_command(*args)  # type: ignore[no-untyped-call]  # likewise
                sent = True
                return [*found, *pipeline.execute()]
        except redis.exceptions.WatchError as error:
            if str(error) == WATCH_ABORTED or isinstance(error.__cause__, redis.exceptions.MovedError):
                return None
            self.close()  # redis-py also raises WatchError on a lost connection, when EXEC may have run
            if not sent:
                raise RefusedError(str(error)) from error
            raise self._indeterminate(str(error), disconnected="Timeout" not in str(error)) from error

    def close(self) -> None:
        if self._redis is not None:
            self._redis.close()
            self._redis = None

    @contextmanager
    def _classified_errors(self) -> Iterator[None]:
        """Translate redis-py errors into definite failures and indeterminate results."""
        try:
            yield
        except _REDIS_ERRORS as error:
            classified = self._classify(error)
            if classified is error:
                raise
            raise classified from error

    def _classify(self, error: Exception) -> Exception:
        """Return a RefusedError, an IndeterminateError or the error itself. Disconnect if the node is unusable."""
        if isinstance(error, redis.exceptions.ConnectionError | redis.exceptions.TimeoutError | OSError):
            self.close()
            timed_out = isinstance(error, redis.exceptions.TimeoutError | TimeoutError)
            return self._indeterminate(repr(error), disconnected=not timed_out)
        if isinstance(error, redis.exceptions.ClusterDownError):  # the node has no leader, or was removed
            self.close()
            return RefusedError(repr(error))
        if isinstance(error, redis.exceptions.TryAgainError | redis.exceptions.MovedError):
            return RefusedError(repr(error))
        code = error_code(str(error))
        if code == "MISCONF":  # the node has halted and replies only with this error
            self.close()
        if code in _INDETERMINATE_CODES:
            return self._indeterminate(str(error), disconnected=False)
        return RefusedError(str(error)) if code in _DEFINITE_CODES else error

    def _indeterminate(self, error: str, *, disconnected: bool) -> IndeterminateError:
        if self._on_indeterminate is not None:
            self._on_indeterminate(IndeterminateResult(self._address, disconnected, error))
        return IndeterminateError(error)


class RedisClusterClient(RedisPyClient):
    """redis-py's ``RedisCluster``. It follows redirects, but never repeats a command whose outcome is unknown."""

    def _open(self, host: str, port: int, options: dict[str, Any]) -> Any:
        return redis.cluster.RedisCluster(host, port, **options)

    def _classify(self, error: Exception) -> Exception:
        if isinstance(error, redis.exceptions.RedisClusterException):  # it could not refresh its slot map
            self.close()
            return self._indeterminate(repr(error), disconnected=True)
        if type(error) is redis.exceptions.ClusterError:  # every attempt got MOVED or TRYAGAIN
            return RefusedError(repr(error))
        return super()._classify(error)


class RaftKVClient:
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

    def call(self, *args: str) -> Any:
        with _classified_errors():
            return self._client.execute(*args)

    def batch(self, commands: Sequence[Arguments], *, atomic: bool) -> list[Any]:
        with _classified_errors():
            pipeline = self._client.pipeline(transaction=atomic)
            for args in commands:
                pipeline.add(*args)
            replies = pipeline.execute(raise_on_error=atomic)
        return [_classify(kverror) if isinstance(kverror, RaftKVError) else kverror for kverror in replies]

    def watch(self, reads: Sequence[Arguments], decide: Decision) -> list[Any] | None:
        with _classified_errors(), self._client.watch(*(args[1] for args in reads)) as transaction:
            found = [transaction.execute_command(*args) for args in reads]
            commands = decide(found)
            if not commands:
                return None
            pipeline = transaction.multi()
            for args in commands:
                pipeline.add(*args)
            try:
                return [*found, *pipeline.execute()]
            except WatchError:
                return None

    def close(self) -> None:
        self._client.close()


def check_and_set(client: Client, key: str, decide: Callable[[str | None], Sequence[Arguments]]) -> bool:
    """WATCH and read the string at ``key``, and return whether the commands that ``decide`` returns for it committed."""
    return client.watch([("GET", key)], lambda found: decide(text_of(found[0]))) is not None


@contextmanager
def _classified_errors() -> Iterator[None]:
    """Translate errors of raftkv's client into definite failures and indeterminate results."""
    try:
        yield
    except RaftKVError as error:
        classified = _classify(error)
        if classified is error:
            raise
        raise classified from error


def _classify(error: RaftKVError) -> Exception:
    # A failed script may have written, but its error is still unexpected.
    if not error.definite and (error.code == "UNKNOWN" or not isinstance(error, ResponseError)):
        return IndeterminateError(repr(error))
    return RefusedError(repr(error)) if error.code in {*_DEFINITE_CODES, "CONNECTION"} else error


def error_code(text: str) -> str:
    """Return the code of an error message, skipping the prefix that redis-py adds for a command in a pipeline."""
    return text.rpartition(") of pipeline caused error: ")[2].partition(" ")[0]


def text_of(reply: Any) -> str | None:
    """Decode a string reply to text. A nil reply stays None."""
    return None if reply is None else str(reply, "utf-8", "replace") if isinstance(reply, bytes) else str(reply)
