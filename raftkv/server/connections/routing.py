"""Decides whether a command is read locally, proposed to the log, redirected or paused."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import Final

from raftkv.commands.cluster_wide import cluster_wide_handler
from raftkv.commands.nested_groups import GROUP
from raftkv.commands.registry import TABLE, Argv, Command
from raftkv.commands.slots import writes_all_shards
from raftkv.config import Settings
from raftkv.consensus.node import RaftNode
from raftkv.errors import NoLeaderError, RaftKVError
from raftkv.fast.plain import READ, STREAM_READS, WRITE, CommandTable
from raftkv.machine.alarms import takes_space
from raftkv.machine.machine import StateMachine
from raftkv.server.client_state import LINEARIZABLE, Client, Consistency
from raftkv.server.runtime import Component, GroupEvents
from raftkv.server.writes import RETURNING_WRITES
from raftkv.store.slots import key_slot
from raftkv.util.clock import Clock

_COMMAND_NAME: Final = re.compile(rb"\*\d+\r\n\$\d+\r\n([\w.]{3,20})\r")
_RETURNING: Final = frozenset(map(str.encode, {*RETURNING_WRITES, "EVAL", "EVALSHA", "FCALL", "RAFT.AS"} - {"SET"}))


def returns_data(data: bytes) -> bool:
    """Return whether encoded commands may have a write that replies with stored data. A value may look like one."""
    names = map(bytes.upper, set(_COMMAND_NAME.findall(data)))
    return not _RETURNING.isdisjoint(names) or b"\nGET\r" in data or b"\nget\r" in data


class MovedError(RaftKVError):
    """Redirects the client to another node of this shard (with ``redirect = moved``), or to another shard."""

    code = "MOVED"


def moved_to(slot: int, address: str, shard: int | None = None) -> MovedError:
    """Return the redirect to ``address``. The number of the ``shard``, if given, follows as one more word."""
    host, _, port = address.rpartition(":")
    # Same format as Redis: clients take everything before the last colon as the host, so IPv6 has no brackets.
    return MovedError(f"{slot} {host.strip('[]')}:{port}" + ("" if shard is None else f" {shard}"))


def _uses_data(command: Command) -> bool:
    # Tools send DBSIZE to find out whether a new group has started.
    return command.scope == "data" and command.name != "DBSIZE"


def _has_cheap_reply(command: Command) -> bool:
    """Return whether every replica can afford to compute and keep the command's reply, as it does in a pop batch."""
    if command.keys != (1, 1, 1):
        return False
    return command.name not in RETURNING_WRITES if command.write else "fast" in command.flags


class Routing(Component):
    """Lists the commands that may be batched, redirects to the leader, rejects writes during an alarm, and implements CLIENT PAUSE."""

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        raft: RaftNode,
        machine: StateMachine,
        client_address: Callable[[str], str],
        data_refusal: Callable[[], str] = lambda: "",
        clients: Iterable[Client] = (),
    ) -> None:
        """``client_address`` maps a member id to its client-facing host:port. ``data_refusal`` returns why this node
        must serve no data, or an empty string.
        """
        self._settings = settings
        self._clock = clock
        self._raft = raft
        self._machine = machine
        self._client_address = client_address
        self._data_refusal = data_refusal
        self._clients = clients
        self._refuses_data = self._is_sharded = False
        self._paused_until = 0.0
        self._paused_writes_only = False
        self._paused: list[Callable[[], None]] = []
        plain = {
            name: command
            for name, command in TABLE.items()
            if command.scope == "data"
            and not command.subcommands
            and command.blocking is None
            and "internal" not in command.flags
            and cluster_wide_handler(command) is None
            and name in (command.name.encode(), command.name.lower().encode())
        }
        self.batchable = plain
        """The commands that may join a whole-pipeline request, by upper-case and lower-case name."""
        self.kinds = {name: WRITE if command.write else READ for name, command in plain.items()}
        self.read_subcommands = {
            (name, word): sub
            for name, command in TABLE.items()
            for word, sub in command.subcommands.items()
            if sub.scope == "data" and "readonly" in sub.flags and sub.keys[0]
        }
        """The subcommands that may join a batch of reads, by name and upper-case word. They must stay out of the log,
        because some report on this node.
        """
        self.table: CommandTable = {
            name: (name.upper(), command.write, command.arity)
            for name, command in TABLE.items()
            if (name in plain and "no_multi" not in command.flags) or name.upper() in STREAM_READS
        }
        """The same commands and the stream reads, as :func:`raftkv.fast.scan` takes them."""
        self.proxy_table: CommandTable = self.table | {GROUP: (GROUP, True, TABLE[GROUP].arity)}
        """What a proxy may send for an unrestricted user."""
        self.pop_batchable = {
            name: command
            for name, command in TABLE.items()
            if command.blocking is not None or (name in self.table and _has_cheap_reply(command))
        }
        """The blocking commands, and those that may join them in a pop batch."""
        self.unbatched: set[str] = set()
        """The commands that run alone. On a shard, any lock refuses a flush, which the writes behind it would overtake."""
        self.slow_path_only = False
        """Whether the fast path is disabled, because commands are being paused or rejected."""
        self.redirects = False
        """Whether this node replies MOVED to the clients that can follow it, which keeps only those off the fast path."""
        self.refresh()

    def attach(self, events: GroupEvents) -> None:
        events.leader_changed.subscribe(lambda _leader: self.refresh())
        events.alarms_changed.subscribe(self.refresh)
        self._machine.shards.listeners.append(self._shards_changed)

    def _shards_changed(self) -> None:
        """Close the fast path after RAFT.KEYSPACE UNSHARDED within the apply that shards the cluster."""
        if self._is_sharded != (self._machine.shards.number is not None):
            self._is_sharded = not self._is_sharded
            for client in [client for client in self._clients if client.assumes_unsharded]:
                client.refresh_dispatch()

    def apply_settings(self, settings: Settings) -> None:
        self.refresh(settings)

    def step(self) -> None:
        if self._refuses_data != bool(self._data_refusal()):
            self.refresh()
        if not self.unbatched and self._machine.shards.number is not None:
            self._unbatch_flushes()
        if self._paused_until:
            self.release_paused(self._clock.monotonic())

    def _unbatch_flushes(self) -> None:
        for name, command in [*self.batchable.items()]:
            if writes_all_shards(command):
                self.unbatched.add(command.name)
                del self.batchable[name], self.kinds[name]
                self.table.pop(name, None)
                self.proxy_table.pop(name, None)

    # ------------------------------------------------------------ redirection
    def refresh(self, settings: Settings | None = None) -> None:
        """Recompute whether commands must be dispatched one at a time instead of as whole pipelines. That is necessary
        whenever a command may be redirected, paused or rejected.

        Call this after a change of leader, alarms or ``settings``.
        """
        self._settings = settings or self._settings
        self._refuses_data = bool(self._data_refusal())
        rejects = self._refuses_data or self._machine.refusal is not None
        self.slow_path_only = bool(self._paused_until) or rejects
        redirects = self._settings.redirect == "moved" and not self._raft.is_leader
        if redirects != self.redirects:
            self.redirects = redirects
            for client in self._clients:
                client.refresh_dispatch()

    def refusal(self, *commands: Command) -> RaftKVError | None:
        """Return the NOSPACE error if a member is out of disk space and any of the commands may add data, CLUSTERDOWN
        if this node must serve no data, and otherwise None.
        """
        if self._refuses_data and any(map(_uses_data, commands)) and (reason := self._data_refusal()):
            return NoLeaderError(reason)
        if self._machine.refusal is None or not any(map(takes_space, commands)):
            return None
        return self._machine.alarms.refusal()  # a fresh exception, because the caller raises it

    def moved(self, command: Command, argv: Argv, consistency: Consistency) -> MovedError | None:
        """Return a MOVED error for a command with keys if this node is a follower configured to redirect.

        Reads that need not be linearizable are not redirected, because the client chose a weaker consistency level to
        have them served locally.
        """
        if self._settings.redirect != "moved" or self._raft.is_leader:
            return None
        if consistency is not LINEARIZABLE and not command.write:
            return None
        address = self._client_address(self._raft.leader_id) if self._raft.leader_id else ""
        keys = command.keys_of(argv)
        if not address or not keys:
            return None
        slot, shards = key_slot(keys[0]), self._machine.shards
        if shards.number is not None and shards.map.owner(slot) != shards.number:
            return None  # the refusal sends the client straight to the other shard
        return moved_to(slot, address)

    # ------------------------------------------------------------ CLIENT PAUSE
    def pause_clients(self, until: float, *, writes_only: bool) -> None:
        """Hold commands back until ``until`` (Clock.monotonic(); 0 ends the pause)."""
        self._paused_until = until
        self._paused_writes_only = writes_only
        self.release_paused(self._clock.monotonic())
        self.refresh()

    def defer_if_paused(self, command: Command, resume: Callable[[], None]) -> bool:
        """Return whether ``command`` is paused. If so, ``resume`` is called when the pause ends."""
        if not self._paused_until or command.full_name.startswith("CLIENT"):
            return False
        if self._paused_writes_only and not command.write and command.name != "EXEC":
            return False
        self._paused.append(resume)
        return True

    def release_paused(self, now: float) -> None:
        """End the pause if it has expired, and resume the paused connections."""
        if self._paused_until and now < self._paused_until:
            return
        if self._paused_until or self._paused:
            self._paused_until = 0.0
            self.refresh()
            paused, self._paused = self._paused, []
            for resume in paused:
                resume()
