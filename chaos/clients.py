"""Two kinds of client for whoever wants to know what a cluster answers while somebody breaks it.

redis-py on any node, which goes to the next node when one does not answer and never repeats a command; and raftkv's own,
which repeats writes until they are answered, each exactly once. Both say of every error whether the operation certainly did
not happen (RefusedError) or nobody knows (DoubtError); anything else is a finding.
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
"""Longer than a node takes to time a request out, so that the node's own answer is seen."""
DEADLINE_S: Final = 120.0
"""Of raftkv's own client for one operation, all its repetitions included: a busy machine is slow to start nodes again."""

_REFUSALS: Final = ("CLUSTERDOWN", "TRYAGAIN", "MOVED", "LOADING", "NOSPACE")
_DOUBTS: Final = ("UNKNOWN", "MISCONF")

CHANGED: Final = "Watched variable changed."
"""What redis-py says when EXEC has done nothing, because a watched key had changed."""

Words: TypeAlias = Sequence[str]


class RefusedError(Exception):
    """The operation certainly did not happen."""


class DoubtError(Exception):
    """Nobody knows whether the operation happened."""


class Doubt(NamedTuple):
    """An unknown outcome that a plain client met."""

    address: str
    """Of the node that it was connected to."""
    disconnected: bool
    """The connection broke, as opposed to an ``UNKNOWN`` reply or a timeout."""
    error: str


class Client(Protocol):
    """One thing at a time."""

    def connect(self) -> None:
        """Find a node that answers, so that what fails afterwards was sent. Raises RefusedError."""
        ...

    def call(self, *words: str) -> Any:
        """The reply to a command."""
        ...

    def batch(self, commands: Sequence[Words], *, atomic: bool) -> list[Any]:
        """The replies to commands that are sent together. Errors of single ones are among them, unless they are ``atomic``:
        one transaction.
        """
        ...

    def change(self, key: str, decide: Callable[[str | None], Sequence[Words]]) -> bool:
        """Look at the string at ``key``, and do what ``decide`` says unless the key has changed since (WATCH).

        Whether that was done; False also when there was nothing to do.
        """
        ...

    def close(self) -> None: ...


class PlainClient:
    """redis-py on one node after the other."""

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
            return connection.execute_command(*words)  # type: ignore[no-untyped-call]  # redis-py's own

    def batch(self, commands: Sequence[Words], *, atomic: bool) -> list[Any]:
        connection = self._connected()
        with self._told():
            pipeline = connection.pipeline(transaction=atomic)
            for words in commands:
                pipeline.execute_command(*words)  # type: ignore[no-untyped-call]  # redis-py's own
            replies = pipeline.execute(raise_on_error=atomic)
        return [self._judge(one) if isinstance(one, Exception) else one for one in replies]

    def change(self, key: str, decide: Callable[[str | None], Sequence[Words]]) -> bool:
        connection = self._connected()
        sent = False
        try:
            with self._told(), connection.pipeline() as pipeline:
                pipeline.watch(key)  # type: ignore[no-untyped-call]  # redis-py's own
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
            self.close()  # redis-py says the same when it loses the connection, though EXEC may have been done
            if not sent:
                raise RefusedError(str(error)) from error
            raise self._doubt(str(error), disconnected="Timeout" not in str(error)) from error

    def close(self) -> None:
        if self._redis is not None:
            self._redis.close()
            self._redis = None

    @contextmanager
    def _told(self) -> Iterator[None]:
        """Says of redis-py's errors what is known."""
        try:
            yield
        except (redis.exceptions.RedisError, OSError) as error:
            verdict = self._judge(error)
            if verdict is error:
                raise
            raise verdict from error

    def _judge(self, error: Exception) -> Exception:
        """RefusedError, DoubtError, or the error itself. After some of them another node is asked next."""
        if isinstance(error, redis.exceptions.ConnectionError | redis.exceptions.TimeoutError | OSError):
            self.close()
            timed_out = isinstance(error, redis.exceptions.TimeoutError | TimeoutError)
            return self._doubt(repr(error), disconnected=not timed_out)
        if isinstance(error, redis.exceptions.ClusterDownError):  # it knows no leader, or is no member any more
            self.close()
            return RefusedError(repr(error))
        if isinstance(error, redis.exceptions.TryAgainError):
            return RefusedError(repr(error))
        code = _code_of(str(error))
        if code == "MISCONF":  # it has stopped, and answers nothing else any more
            self.close()
        if code in _DOUBTS:
            return self._doubt(str(error), disconnected=False)
        return RefusedError(str(error)) if code in _REFUSALS else error

    def _doubt(self, error: str, *, disconnected: bool) -> DoubtError:
        if self._on_doubt is not None:
            self._on_doubt(Doubt(self._address, disconnected, error))
        return DoubtError(error)


class OwnClient:
    """raftkv's client: a connection of its own to the leader, one session."""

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
        """It finds its way by itself."""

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
    """Says of the errors of raftkv's client what is known."""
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
    """The first word of an error; redis-py puts its own before that of a command in a pipeline."""
    return text.rpartition(") of pipeline caused error: ")[2].partition(" ")[0]


def text_of(reply: Any) -> str | None:
    """A string's reply as text."""
    return None if reply is None else str(reply, "utf-8", "replace") if isinstance(reply, bytes) else str(reply)
