"""The redis-py client of a run against Redis with Sentinel."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final

import redis
from redis.sentinel import Sentinel

from chaos.clients import RedisPyClient, RefusedError, error_code
from chaos.sentinel.config import SERVICE

WAIT_MS: Final = 1000
_UNUSABLE_CODES: Final = ("NOREPLICAS", "MASTERDOWN")
"""The errors of a server that is cut off. Redis rejects the command or script before it has written anything."""
_DISCARDED: Final = "Transaction discarded because of: "


class SentinelClient(RedisPyClient):
    """Asks a Sentinel for the primary before each connection, and never retries a command.

    Its addresses are those of the Sentinels. After an error it asks the next one. redis-py reports ``READONLY`` and
    ``LOADING`` as connection errors, so they count as indeterminate: part of a pipeline may have run before them.
    """

    def __init__(self, *args: Any, wait_replicas: int = 0, **options: Any) -> None:
        """With ``wait_replicas``, an operation succeeds only once ``WAIT`` reports that many replicas."""
        super().__init__(*args, **options)
        self._wait_replicas = wait_replicas
        self._sentinel: Any = None
        self._connections = 0

    def _open(self, host: str, port: int, options: dict[str, Any]) -> Any:
        self._sentinel = Sentinel([(host, port)], sentinel_kwargs=options, **options)
        self._redis = self._sentinel.master_for(SERVICE, redis_connect_func=self._on_connect)
        try:
            self._redis.ping()
        except BaseException:
            self.close()
            raise
        return self._redis

    def _on_connect(self, connection: Any) -> None:
        self._connections += 1
        connection.on_connect()

    def close(self) -> None:
        super().close()
        if self._sentinel is not None:
            self._sentinel.sentinels[0].close()
            self._sentinel = None

    @contextmanager
    def _classified_errors(self) -> Iterator[None]:
        """Also send ``WAIT`` after the operation. The pool has one connection, so it goes where the operation went."""
        connections = self._connections
        with super()._classified_errors():
            yield
        if not self._wait_replicas:
            return
        try:
            replicas = self._connected().wait(self._wait_replicas, WAIT_MS)
        except (redis.exceptions.RedisError, OSError) as error:
            self.close()
            raise self._indeterminate(f"WAIT: {error!r}", disconnected=True) from error
        if self._connections != connections:  # WAIT covers only the writes of its own connection
            raise self._indeterminate("the connection was replaced before WAIT", disconnected=True)
        if replicas < self._wait_replicas:
            self.close()
            raise self._indeterminate(f"WAIT reached {replicas} replicas", disconnected=False)

    def _classify(self, error: Exception) -> Exception:
        code = error_code(str(error).replace(_DISCARDED, ""))
        discarded = isinstance(error, redis.exceptions.ExecAbortError) and code == "READONLY"
        if discarded or code in _UNUSABLE_CODES or isinstance(error, redis.exceptions.MasterDownError):
            self.close()
            return RefusedError(str(error))
        return super()._classify(error)
