"""Runs concurrent clients against a cluster while faults are injected, and records their history.

Half of the clients use redis-py on any node, and the other half use raftkv's own client (:mod:`chaos.clients`). A
:class:`chaos.workloads.Workload` defines their operations. In a sharded cluster, the redis-py clients alternate between
``RedisCluster`` and the proxy ports, except that operations on several slots always use the proxy ports.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Final

from chaos.clients import (
    DEADLINE_S,
    LONG_TIMEOUT_S,
    REDIS_TIMEOUT_S,
    Client,
    IndeterminateError,
    IndeterminateResult,
    RaftKVClient,
    RedisClusterClient,
    RedisPyClient,
    RefusedError,
)
from chaos.history import Model, Operation, Recorder
from chaos.workloads import EVENTUAL_DATABASE, FINAL_READS, Mixed, Session, Workload
from chaos.workloads.records import Records, enable, final_observations, observe
from chaos.workloads.tiering import BALLAST_INTERVAL_S, TURN_S, Ballast, PaddingClient

PAUSE_S: Final = 0.004
"""The pause between two operations of a client, which leaves the machine enough CPU to elect leaders."""
LINGER_S: Final = 0.03
"""How long a paced load stays at full speed after a wait, so that a fault injected next finds operations in flight."""
RETRY_WITHIN_S: Final = 60.0
"""How long a step before or after the load is retried, so that one election or slow reply does not decide the verdict."""
RETRY_S: Final = 0.1
PEEK_BATCH: Final = 200
BALLAST_PROCESS: Final = 50
"""Added to the number of clients, this numbers the first ballast client, after the processes of the final reads."""
RECORDS_PROCESS: Final = 60
"""Likewise for the first client of the records."""
RECORDS_CLIENTS: Final = 6


@dataclass(slots=True)
class Load:
    """A set of client threads that run between :meth:`start` and :meth:`stop`. :meth:`read_all` then adds the final
    reads.
    """

    addresses: Sequence[str]
    clients: int = 20
    seed: int = 1
    path: Path | None = None
    """The file to which the history is written as JSON lines, if any."""
    pause_s: float = PAUSE_S
    expiring: float = 0.1
    """The fraction of the operations of :class:`~chaos.workloads.Mixed` that use keys with a TTL."""
    workloads: Sequence[type[Workload]] = (Mixed,)
    """The workloads, assigned to the clients in round-robin order."""
    password: str = ""
    prefix: str = ""
    """The prefix of all keys."""
    user: str = ""
    plain: bool = False
    """Use redis-py for every workload that allows it, and wait for the node's answer however long a failover takes."""
    idle_pause_s: float = 0.0
    """Paces the load: an additional pause between operations, except in :meth:`full_speed` and
    :meth:`wait_acknowledged`.
    """
    proxies: Sequence[str] = ()
    """The addresses of the proxy ports. They are given if, and only if, the cluster is sharded."""
    hash_tags: bool = False
    """Whether the keys of each operation share a slot."""
    ballast: int = 0
    """The number of additional clients that write ballast. With any, the load follows :mod:`chaos.workloads.tiering`."""
    only_client: Callable[..., RedisPyClient] | None = None
    """Creates every client, with the arguments of :class:`RedisPyClient`, if the server is not raftkv."""
    features: frozenset[str] = frozenset()
    """The enabled features. With any but ``tier``, additional clients run :mod:`chaos.workloads.records`."""
    recorder: Recorder = field(init=False)
    indeterminate: list[tuple[float, IndeterminateResult]] = field(init=False, default_factory=list)
    """The indeterminate results of the redis-py clients, with their times."""
    unexpected_errors: list[str] = field(init=False, default_factory=list)
    """Errors that no client should ever see."""
    acknowledged: int = field(init=False, default=0)
    """The number of acknowledged writes. It is a lower bound while the load runs."""
    _stopped: threading.Event = field(init=False, default_factory=threading.Event)
    _pace: threading.Condition = field(init=False, default_factory=threading.Condition)
    _full_speed_until: float = field(init=False, default=0.0)
    _gate: threading.Condition = field(init=False, default_factory=threading.Condition)
    _is_paused: bool = field(init=False, default=False)
    _steps_running: int = field(init=False, default=0)
    _threads: list[threading.Thread] = field(init=False, default_factory=list)

    def __post_init__(self) -> None:
        self.recorder = Recorder(self.path)

    # ------------------------------------------------------------ lifecycle
    def start(self) -> Load:
        """Set up the workloads and start the clients. Raise TimeoutError if a setup does not succeed."""
        for kind in self.workloads:
            session = self._session(self.clients, kind, plain=True)
            with closing(session.client):
                _retry(partial(_prepare, kind.prepare, session), f"preparing the workload {kind.name}")
        for number in range(self.clients):
            cycle, index = divmod(number, len(self.workloads))
            kind = self.workloads[index]
            is_even = not (cycle if len(self.workloads) > 1 else number) % 2
            plain = kind.redis_py_only or (not kind.raftkv_client_only and (self.plain or is_even))
            # RedisCluster resends a pipeline after a connection error, which the history could not describe.
            routes = bool(self.proxies) and not kind.redis_py_only and not cycle // 2 % 2
            routes = routes and (self.hash_tags or not kind.uses_key_groups)
            workload = kind(self._session(number, kind, plain=plain, routes=routes))
            self._threads.append(threading.Thread(target=self._work, args=(workload,), name=f"client {number}"))
        for index in range(self.ballast):
            session = self._session(self.clients + BALLAST_PROCESS + index, Ballast, plain=False)
            session.on_acknowledged = lambda: None  # only the workloads' writes show that the cluster serves them
            self._threads.append(threading.Thread(target=self._fill, args=(Ballast(session),), name=f"ballast {index}"))
        if self.features - {"tier"}:
            self._add_records_clients()
        for thread in self._threads:
            thread.start()
        return self

    def _add_records_clients(self) -> None:
        session = self._session(self.clients, Records, plain=True)
        with closing(session.client):
            _retry(partial(_prepare, partial(enable, features=self.features), session), "enabling the features")
        for index in range(RECORDS_CLIENTS):
            number = self.clients + RECORDS_PROCESS + index
            # A writer blocks while its node is partitioned, so only the last client could see a stale read.
            writes = index < RECORDS_CLIENTS - 1
            plain = self.plain or not writes or not index % 2
            session = self._session(number, Records, plain=plain)
            searches = plain or not self.proxies  # in a sharded cluster, only the proxy ports accept queries
            workload = Records(session, self.features, writes=writes, searches=searches)
            self._threads.append(threading.Thread(target=self._work, args=(workload,), name=f"client {number}"))

    def _session(self, number: int, kind: type[Workload], *, plain: bool, routes: bool = False) -> Session:
        database = EVENTUAL_DATABASE if kind.eventual else 0
        client: Client = (
            (self.only_client or (RedisClusterClient if routes else RedisPyClient))(
                self.addresses if routes else self.proxies or self.addresses,
                number // 2 % len(self.addresses),
                self._stopped,
                database=database,
                password=self.password,
                user=self.user,
                timeout_s=LONG_TIMEOUT_S if self.plain else REDIS_TIMEOUT_S,
                on_indeterminate=lambda result: self.indeterminate.append((self.now(), result)),
            )
            if plain or self.only_client
            else RaftKVClient(self.addresses, database=database, password=self.password, user=self.user)
        )
        rng = Random(self.seed * 1000 + number)  # noqa: S311 -- reproducible, no secret
        return Session(
            number,
            self.clients,
            self._padding(client, database),
            rng,
            self.recorder,
            self.unexpected_errors,
            self._count,
            self.prefix,
            self.expiring,
            hash_tags=self.hash_tags,
            key_sets=kind.key_sets if self.ballast else 1,
        )

    def _padding(self, client: Client, database: int) -> Client:
        return PaddingClient(client) if self.ballast and database != EVENTUAL_DATABASE else client

    def _count(self) -> None:
        self.acknowledged += 1

    def stop(self) -> None:
        """Stop every client after its current operation. Raise TimeoutError if a client does not stop."""
        self._stopped.set()
        self._set_full_speed(math.inf)  # wakes the idle clients
        for thread in self._threads:
            thread.join(DEADLINE_S + REDIS_TIMEOUT_S)
            if thread.is_alive():
                raise TimeoutError(f"{thread.name} did not stop")
        self._threads.clear()

    def close(self) -> None:
        """Stop, and close the history's file."""
        if self._threads:
            self.stop()
        self.recorder.close()

    def now(self) -> float:
        """Return the current time on the history's clock, in seconds."""
        return self.recorder.now()

    def wait_acknowledged(self, more: int, within_s: float = 30.0) -> None:
        """Wait until ``more`` additional writes are acknowledged. Raise TimeoutError after ``within_s`` seconds."""
        target, deadline = self.acknowledged + more, time.monotonic() + within_s
        with self.full_speed():
            while self.acknowledged < target:
                if time.monotonic() > deadline:
                    raise TimeoutError(f"{more} more writes were not acknowledged within {within_s:g} s")
                time.sleep(0.005)

    @contextmanager
    def full_speed(self) -> Iterator[None]:
        """Suspend ``idle_pause_s`` during the block, and for :data:`LINGER_S` after it."""
        outer = self._full_speed_until
        self._set_full_speed(math.inf)
        try:
            yield
        finally:
            self._set_full_speed(max(outer, time.monotonic() + LINGER_S))

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Keep every client between two operations during the block. Raise TimeoutError if an operation does not end."""
        try:
            with self._gate:
                self._is_paused = True
                if not self._gate.wait_for(lambda: not self._steps_running, DEADLINE_S + REDIS_TIMEOUT_S):
                    raise TimeoutError("a client did not finish its operation")
            yield
        finally:
            with self._gate:
                self._is_paused = False
                self._gate.notify_all()

    def _set_full_speed(self, until: float) -> None:
        with self._pace:
            self._full_speed_until = until
            self._pace.notify_all()

    # ------------------------------------------------------------ work
    def _work(self, workload: Workload) -> None:
        session = workload.session
        try:
            while self._pause(session.rng.uniform(0.5, 1.5)):
                try:
                    session.client.connect()  # before the invocation, so that connection failures stay out of the history
                except RefusedError:
                    continue
                if session.key_sets > 1:
                    session.prefix = f"{self.prefix}{int(self.now() / TURN_S) % session.key_sets}:"
                self._step(workload)
        finally:
            session.client.close()

    def _step(self, workload: Workload) -> None:
        with self._gate:
            self._gate.wait_for(lambda: not self._is_paused)
            self._steps_running += 1
        try:
            workload.step()
        finally:
            with self._gate:
                self._steps_running -= 1
                self._gate.notify_all()

    def _fill(self, ballast: Ballast) -> None:
        due = self.now()
        with closing(ballast.session.client):
            while not self._stopped.wait(due - self.now()):
                due = self.now() + BALLAST_INTERVAL_S
                self._step(ballast)

    def _pause(self, jitter: float) -> bool:
        """Wait until a client's next operation is due. Return False if the load was stopped."""
        if self.idle_pause_s:
            with self._pace:
                self._pace.wait_for(lambda: time.monotonic() < self._full_speed_until, self.idle_pause_s * jitter)
        return not self._stopped.wait(self.pause_s * jitter)

    # ------------------------------------------------------------ afterwards
    def read_all(
        self,
        address: str,
        *,
        eventual: bool = False,
        process: int | None = None,
        only: Callable[[list[str]], bool] | None = None,
    ) -> list[Operation]:
        """Read every key of the history once more from one node, and return the whole history.

        ``eventual`` selects the keys of eventual databases instead of the linearizable ones, and ``only`` narrows them
        down by the keys of the store that each stands for. The reads are recorded under ``process``, by default the number after the last client. A failed
        read is retried. Raise TimeoutError if the node never replies.
        """
        number = self.clients if process is None else process
        rng = Random(self.seed)  # noqa: S311 -- reproducible, no secret
        with closing(self._reader(address, EVENTUAL_DATABASE if eventual else 0)) as reader:
            last = Session(number, self.clients, reader, rng, self.recorder, self.unexpected_errors, self._count)
            for model, key in sorted({(operation.model, operation.key) for operation in self.recorder.operations()}):
                reading = FINAL_READS[model]
                if reading.eventual == eventual and (only is None or only(reading.keys(key))):
                    _retry(partial(reading.read, last, model, key), f"reading {key} from {address}")
        return self.recorder.operations()

    def observe_all(self, address: str, process: int) -> None:
        """Read the records once more through each enabled feature of one node. Raise TimeoutError like
        :meth:`read_all`.
        """
        rng = Random(self.seed + process)  # noqa: S311 -- reproducible, no secret
        with closing(self._reader(address, 0)) as reader:
            last = Session(process, self.clients, reader, rng, self.recorder, self.unexpected_errors, self._count)
            for item in final_observations(self.recorder.operations(), self.features):
                _retry(partial(observe, last, item), f"{item.command} for {item.key} on {address}")

    def peek(self, address: str, keys: Sequence[tuple[Model, str]]) -> list[Any]:
        """Read keys of the eventual database on one node without recording the reads.

        Raise RefusedError or IndeterminateError if a read fails.
        """
        found = []
        with closing(self._reader(address, EVENTUAL_DATABASE)) as reader:
            for first in range(0, len(keys), PEEK_BATCH):
                some = keys[first : first + PEEK_BATCH]
                replies = reader.batch([FINAL_READS[model].command(key) for model, key in some], atomic=False)
                for (model, key), reply in zip(some, replies, strict=True):
                    if isinstance(reply, Exception):
                        raise RefusedError(f"reading {key} from {address}: {reply}") from reply
                    found.append(FINAL_READS[model].convert(reply))
        return found

    def _reader(self, address: str, database: int) -> Client:
        """Return a client for a single node that raises on a connection failure instead of retrying."""
        stopped = threading.Event()
        stopped.set()
        reader = RedisPyClient(
            [address], 0, stopped, database=database, password=self.password, user=self.user, timeout_s=LONG_TIMEOUT_S
        )
        return self._padding(reader, database)


def _prepare(prepare: Callable[[Session], None], session: Session) -> bool:
    with suppress(RefusedError, IndeterminateError):
        prepare(session)
        return True
    return False


def _retry(attempt: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + RETRY_WITHIN_S
    while not attempt():
        if time.monotonic() > deadline:
            raise TimeoutError(f"{what} did not succeed within {RETRY_WITHIN_S:g} s")
        time.sleep(RETRY_S)
