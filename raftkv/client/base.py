"""Code shared by the blocking and asyncio clients: options, request construction and reply conversion."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from random import SystemRandom
from typing import Any

from raftkv.client.block_timeouts import blocking_timeout_s
from raftkv.client.command_table import REFUSED_BY_ONE_SHARD
from raftkv.client.conversion import Shape, Word, convert_reply, to_argv
from raftkv.client.errors import ResponseError, typed_error
from raftkv.client.kinds import CHANGE_ALL_SHARDS, ORDINARY, REVERT, SPANNING, full_name, kind_of, sets_eviction_policy
from raftkv.client.policy import DEADLINE_S, Options, Policy
from raftkv.client.requests import Request, RequestKind
from raftkv.client.tls import TlsArguments
from raftkv.errors import RaftKVError


class ConnectionOptions(TlsArguments, total=False):
    """The keyword arguments of a client, documented in :class:`raftkv.client.policy.Options`."""

    deadline_s: float
    attempt_timeout_s: float
    socket_timeout: float | None
    """redis-py's name for ``attempt_timeout_s``. It also raises the default ``deadline_s`` to at least its value."""
    socket_connect_timeout: float | None
    username: str | None
    password: str | None
    db: int | str
    client_name: str
    max_connections: int
    max_blocking_connections: int
    reads: str
    prefer_nearest: bool


class ClientOptions(ConnectionOptions, total=False):
    """:class:`ConnectionOptions`, plus the address of a single node."""

    host: str
    port: int
    """With ``host``, the address of a single node in place of a list. The defaults are 127.0.0.1 and 7379."""


def options_of(nodes: Sequence[str] | None, given: ClientOptions) -> Options:
    """Build the options from a client's constructor arguments. Raises ValueError."""
    rest: dict[str, Any] = dict(given)
    if nodes is None:
        host, port = rest.pop("host", "127.0.0.1").strip("[]"), rest.pop("port", 7379)
        nodes = [f"[{host}]:{port}" if ":" in host else f"{host}:{port}"]
    elif isinstance(nodes, str) or "host" in rest or "port" in rest:
        raise ValueError('nodes: give either a list, as ["127.0.0.1:7379"], or host= and port=')
    if (timeout_s := rest.pop("socket_timeout", None)) is not None:
        if "attempt_timeout_s" in rest:
            raise ValueError("socket_timeout: is another name for attempt_timeout_s, so give only one of them")
        if timeout_s <= 0:
            raise ValueError("socket_timeout: must be positive")
        rest = {"attempt_timeout_s": timeout_s, "deadline_s": max(DEADLINE_S, timeout_s), **rest}
    return Options(tuple(nodes), **rest)


def arguments_for(policy: Policy, db: str) -> dict[str, Any]:
    """Return the constructor arguments for a client that differs from the one with ``policy`` only in its database."""
    given = {field.name: getattr(policy.options, field.name) for field in fields(policy.options)}
    return given | {"nodes": list(dict.fromkeys(policy.topology.addresses())), "db": db}


def make_policy(options: Options, new_event: Callable[[], Any]) -> Policy:
    """Return a policy that uses the system's clock and randomness."""
    return Policy(options, time.monotonic, SystemRandom(), new_event)


def single_request(words: Sequence[Word]) -> Request:
    """Build the request for one command."""
    argv = to_argv(words)
    name = argv[0].upper()
    if name in ORDINARY:
        return Request([argv], ORDINARY[name])
    request = Request([argv], kind_of(argv), block_s=blocking_timeout_s(argv))
    request.spans_shards, request.is_refused_by_one_shard = full_name(argv) in SPANNING, name in REFUSED_BY_ONE_SHARD
    request.whole_keyspace = (
        (name == REVERT and not request.slots) or name in CHANGE_ALL_SHARDS or sets_eviction_policy(argv)
    )
    return request


@dataclass(slots=True)
class Queued:
    """One command of a pipeline."""

    request: Request
    shape: Shape | None


class Batch:
    """The commands queued in a pipeline. Converts them to requests, and the replies to results."""

    def __init__(self, *, transaction: bool, decode: bool) -> None:
        self.queued: list[Queued] = []
        self._transaction = transaction
        self._decode = decode

    def add(self, words: Sequence[Word], shape: Shape | None) -> None:
        """Queue a command."""
        self.queued.append(Queued(single_request(words), shape))

    def requests(self) -> list[Request]:
        """Return one request per command or, for a transaction, a single atomic request.

        Commands that were answered before an earlier call was interrupted are left out.
        """
        requests = [queued.request for queued in self.queued if not queued.request.done]
        if not self._transaction or not requests:
            return requests
        writes = any(request.kind is not RequestKind.READ for request in requests)
        argvs = [request.commands[0] for request in requests]
        spans = any(request.spans_shards for request in requests)
        return [Request(argvs, RequestKind.WRITE if writes else RequestKind.READ, atomic=True, spans_shards=spans)]

    def results(self, requests: Sequence[Request], *, raise_on_error: bool) -> list[Any]:
        """Return one result per command, in order. With ``raise_on_error``, raise the first error instead.

        A transaction that did not run at all always raises.
        """
        if self._transaction and requests:
            replies = requests[0].reply
            if isinstance(replies, RaftKVError):
                raise replies
            replies = [
                typed_error(reply, argv) if isinstance(reply, ResponseError) else reply
                for reply, argv in zip(replies, requests[0].commands, strict=True)
            ]
        else:
            replies = [queued.request.reply for queued in self.queued]
        results = [
            convert_reply(reply, queued.shape, decode=self._decode)
            for reply, queued in zip(replies, self.queued, strict=True)
        ]
        self.queued.clear()
        if raise_on_error:
            for result in results:
                if isinstance(result, RaftKVError):
                    raise result
        return results


def result_of(request: Request, shape: Shape | None, *, decode: bool) -> Any:
    """Return the converted reply of a finished request, or raise its error."""
    result = convert_reply(request.reply, shape, decode=decode)
    if isinstance(result, RaftKVError):
        raise result
    return result
