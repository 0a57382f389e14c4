"""Clients of the proxies. They never retry, and their keys are in the slots that the administrator keeps moving."""

from __future__ import annotations

import asyncio
from collections import Counter, defaultdict
from collections.abc import Callable, Coroutine
from functools import partial
from types import SimpleNamespace
from typing import Any, Final, TypeAlias, cast

from chaos.sim.checkers.invariants import Violation
from chaos.sim.shards.group import ShardNode
from chaos.sim.shards.proxy.host import ProxyProcess
from chaos.sim.shards.transactions.client import is_transient
from chaos.sim.shards.transactions.workloads import Access, AppendHistory, command_of
from chaos.sim.shards.workloads import REFUSED, UNKNOWN, ShardClient, World
from chaos.sim.workloads.blocking import Delivery
from raftkv.commands.registry import Argv, lookup
from raftkv.errors import RaftKVError, UnknownOutcomeError
from raftkv.machine.results import EncodedReplies, RowResults
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode
from raftkv.server.client_state import LINEARIZABLE, Client, PendingRequest, ResolvedCommand, resolve
from raftkv.server.proxy import BlockedAcrossSlots, BlockedCommand, Router, Scatter, Transactions, context

LISTS: Final = (b"{list}proxied", b"{counter}proxied", b"{register}proxied")
QUEUES: Final = (b"{jobs}proxied", b"{tally}proxied")
THINK_S: Final = 0.05
TIMEOUTS_MS: Final = (0, 0, 0, 50, 300)
STAYS_S: Final = (0.005, 0.3, 4.0, 4.0)
"""The limits of the time after which a blocked client disconnects. One is picked per command."""

_Work: TypeAlias = Callable[[Router], Coroutine[Any, Any, bytes]]


class ProxyClient(ShardClient):
    """A client that sends each request to the proxy of a random node."""

    def __init__(self, world: World, name: str, proxies: dict[str, ProxyProcess]) -> None:
        super().__init__(world, name)
        self._proxies = proxies
        self.sender = context.Sender("default", context.Context(0, 2, LINEARIZABLE, name, name))

    def request(self, work: _Work, count: int, done: Callable[[list[Any]], None]) -> None:
        """Run ``work`` in a proxy. ``done`` gets its ``count`` replies, of which any may be REFUSED or UNKNOWN."""
        serving = [item for item in self._proxies.values() if item.is_serving and item.router.owners]
        if not (serving := [item for item in serving if not item.machine.shards.is_retired]):
            self.pause(THINK_S)
            return
        proxy, waiting, after = self.rng.choice(serving), [done], self.world.scheduler.after

        def end(data: bytes | None) -> None:
            if waiting:
                proxy.node.world.trace.note(self.world.scheduler.now, self.name, proxy.node.id, repr(data)[:160])
                waiting.pop()([UNKNOWN] * count if data is None else [*map(self._checked, ReplyParser().feed(data))])
                self.pause(THINK_S)

        def poll() -> None:
            if not proxy.is_serving:
                end(None)
            elif waiting:
                after(THINK_S, poll)

        async def run() -> None:
            after(0.0, end, await work(proxy.router))

        proxy.loop.create_task(run())
        poll()

    async def pipeline(self, commands: list[Argv], router: Router) -> bytes:
        """Send commands as one pipeline, and return their replies."""
        request, ended = _Pipeline(commands), asyncio.Event()
        Scatter(router, self.sender, request, ended.set, writes=any(lookup(argv).write for argv in commands)).start()
        await ended.wait()
        return request.replies

    def _checked(self, reply: Any) -> Any:
        if not isinstance(reply, RaftKVError):
            self.world.groups[0].guards["proxied_replies"] += 1
            return reply
        if not is_transient(reply):
            raise Violation("reply", f"{self.name} was answered {reply!r}")
        return UNKNOWN if reply.code in {UnknownOutcomeError.code, "MISCONF"} else REFUSED


def _resolved(argv: Argv) -> ResolvedCommand:
    return cast("ResolvedCommand", resolve(argv))


# -- pipelines and transactions
class _Pipeline(PendingRequest):
    __slots__ = ("replies",)

    def __init__(self, commands: list[Argv]) -> None:
        super().__init__(commands, None, 0)
        self.replies = b""

    def complete(self, results: RowResults) -> None:
        (result,) = results
        self.replies = result[0] if isinstance(result, EncodedReplies) else result


class ProxyAppender(ProxyClient):
    """Reads and appends to lists, with pipelines across slots and with transactions in one slot."""

    def __init__(self, world: World, number: int, proxies: dict[str, ProxyProcess], history: AppendHistory) -> None:
        super().__init__(world, f"proxied-{number}", proxies)
        self._number, self._history, self._count = number, history, 0

    def next(self) -> None:
        rng, invoked = self.rng, self.world.scheduler.now
        is_multi = rng.random() < 0.3
        keys = [rng.choice(LISTS)] * 2 if is_multi else rng.choices(LISTS, k=rng.randint(1, 4))
        accesses = [*map(self._access, keys)]

        def record(replies: list[Any]) -> None:
            if is_multi:
                self._history.record(self._number, accesses, invoked, *replies)
                return
            for access, reply in zip(accesses, replies, strict=True):
                self._history.record(self._number, [access], invoked, reply if reply in (REFUSED, UNKNOWN) else [reply])

        work = partial(self._transaction if is_multi else self.pipeline, [*map(command_of, accesses)])
        self.request(work, 1 if is_multi else len(keys), record)

    def _access(self, key: bytes) -> Access:
        self._count += 1
        return key, b"%d-%d" % (self._number, self._count) if self.rng.random() < 0.7 else b""

    async def _transaction(self, commands: list[Argv], router: Router) -> bytes:
        transactions = Transactions(router, cast("Client", SimpleNamespace(watches={}, eventual=False, db=0)))
        return encode(await transactions.prepare([*map(_resolved, commands)]).run(self.sender, [b"EXEC"]), 2)


# -- blocking pops
class Jobs:
    """Checks that each element is delivered once or stays in its list.

    Besides the exceptions of :mod:`chaos.sim.workloads.blocking`, each pop with an unknown outcome may lose one.
    That includes those that a proxy had yet to settle when it crashed.
    """

    def __init__(self) -> None:
        self.pushed: list[bytes] = []
        self.delivered: list[bytes] = []
        self.unknown_pops = 0
        self.left_to: list[ProxyProcess] = []
        """For each pop that timed out while its shard did not answer, the proxy that must settle it."""
        self._sent: defaultdict[bytes, list[Delivery]] = defaultdict(list)

    def on_pop(self, node: ShardNode, reply: bytes) -> None:
        """Record a shard's reply to a proxy."""
        self._sent[reply.split()[-1]].append(Delivery("a proxy", node))

    def check(self, world: World) -> None:
        left = [item for key in QUEUES for item in world.query(0, key, command_of((key, b"")))]
        found = Counter(self.delivered + left)
        for element, count in found.items():
            if count > 1 + sum(item.may_be_redelivered() for item in self._sent[element]):
                raise Violation("given twice", f"{element.decode()} was delivered or kept {count} times")
        members = (member for group in world.groups for member in group.members.values())
        found.update(word for member in members for reply in member.unwitnessed for word in reply.split())
        lost = [item for item in self.pushed if item not in found]
        allowed = self.unknown_pops + sum(not proxy.is_serving for proxy in self.left_to)
        allowed += sum(group.guards["expired_pops"] for group in world.groups)  # an outage has outlasted the session
        if len(lost) > allowed:
            raise Violation("lost element", f"{lost} are missing, but only {allowed} pops have an unknown outcome")


class JobProducer(ShardClient):
    """Pushes numbered elements with the shipped client, which retries until each is acknowledged."""

    def __init__(self, world: World, jobs: Jobs) -> None:
        super().__init__(world, "proxied-pusher")
        self._jobs = jobs

    def next(self) -> None:
        self._jobs.pushed.append(element := b"task-%d" % len(self._jobs.pushed))
        self.write([[b"RPUSH", self.rng.choice(QUEUES), element]], lambda _length: self.pause(THINK_S))


class ProxyConsumer(ProxyClient):
    """Blocks on one list or on both, and sometimes disconnects before the reply."""

    def __init__(self, world: World, number: int, proxies: dict[str, ProxyProcess], jobs: Jobs) -> None:
        super().__init__(world, f"proxied-taker-{number}", proxies)
        self._jobs = jobs

    def next(self) -> None:
        self.request(self._pop, 1, self._on_reply)

    async def _pop(self, router: Router) -> bytes:
        rng, loop = self.rng, asyncio.get_running_loop()
        keys, timeout_ms = rng.sample(QUEUES, rng.choice((1, 1, 1, 2))), rng.choice(TIMEOUTS_MS)
        resolved = _resolved([b"BLPOP", *keys, b"%g" % (timeout_ms / 1000)])
        command = (BlockedAcrossSlots if keys[1:] else BlockedCommand)(router, self.sender, resolved, timeout_ms)
        began, running = loop.time(), router.spawn(command.run())
        leaves_at = began + rng.choice(STAYS_S) * rng.random()
        while not (running.done() or self.world.draining) and loop.time() < leaves_at:
            await asyncio.wait([running], timeout=min(THINK_S, leaves_at - began))
        if has_left := not running.done():
            command.abandon()
        reply = await running
        if reply in context.NILS and not (timeout_ms or has_left):
            raise Violation("early timeout", f"{self.name} got nil from a pop without a timeout")
        if reply in context.NILS and timeout_ms and loop.time() - began > self.world.profile.request_s:
            self._jobs.left_to.append(cast("ProxyProcess", router.node))
        if has_left and not reply.startswith(b"-"):
            await command.undo(reply)
            return encode(None, 2)
        command.give_receipt()
        return reply

    def _on_reply(self, replies: list[Any]) -> None:
        (reply,) = replies
        self._jobs.unknown_pops += reply is UNKNOWN
        if isinstance(reply, list):
            self._jobs.delivered.append(reply[1])
            self.world.groups[0].guards["proxied_pops"] += 1


class ProxyWorkloads:
    """The proxies of a run, and their clients."""

    def __init__(self, world: World) -> None:
        self._world, self._history, self._jobs = world, AppendHistory(world), Jobs()
        self.latest: dict[str, ProxyProcess] = {}
        self._all: list[ProxyProcess] = []
        self.clients: list[ShardClient] = [ProxyAppender(world, at, self.latest, self._history) for at in range(2)]
        if world.profile.needs_server_layer:
            self.clients += [ProxyConsumer(world, at, self.latest, self._jobs) for at in range(3)]
            self.clients.append(JobProducer(world, self._jobs))

    def start_proxy(self, node: ShardNode) -> None:
        self.latest[node.id] = proxy = ProxyProcess(node, self.latest, self._jobs.on_pop)
        self._all.append(proxy)

    def check_final_state(self) -> None:
        """Check the settled cluster against what the clients have seen."""
        self._history.check(LISTS)
        self._jobs.check(self._world)

    def stop(self) -> None:
        for proxy in self._all:
            proxy.loop.cancel_tasks()
