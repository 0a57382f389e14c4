"""Shards in memory, on a virtual clock. The members of a shard share one state machine, in place of Raft."""

import heapq
from itertools import count
from types import SimpleNamespace

from raftkv.errors import NoLeaderError, RaftKVError, UnknownOutcomeError
from raftkv.machine.batch import ORDER, PLAIN, Group, commands_in, encode_group, header
from raftkv.machine.machine import StateMachine
from raftkv.machine.shards import orders
from raftkv.protocol.encoder import encode_commands
from raftkv.server.shards import Add, GroupStatus, MemberView, Memory, Replica, ShardControl
from raftkv.store.slots import SLOTS
from raftkv.versions import LATEST

DELAY_S = 0.001


class Node:
    def __init__(self, group, node_id, host):
        self.group, self.node_id, self.address = group, node_id, f"{host}:{7000 + group.index}"
        self.up = True
        world = group.world
        self.control = ShardControl(
            Replica(
                machine=group.machine,
                clock=SimpleNamespace(monotonic=lambda: world.now, wall_ms=group.wall_ms),
                call_later=lambda delay_s, function: world.later(delay_s, lambda: self.up and function()),
                submit=group.submit,
                read_barrier=lambda done: group.when_led(done, group.wall_ms),
                status=lambda: GroupStatus(
                    group.cluster_id, node_id, group.leader, group.term, group.members(), group.incarnation
                ),
                send=world.send,
                log=SimpleNamespace(info=world.record, warning=world.record, error=world.record),
                run_id=f"{group.cluster_id}/{node_id}/{world.now}".encode(),
                free_bytes=lambda: group.free_bytes,
                has_stalled=lambda node_id: node_id in group.stalled,
                host_ms=group.host_ms,
                memory=lambda: group.memory,
                transfer_leadership=lambda target, done: (group.elect(target), done(None)),
            )
        )
        self.view = self.control.view
        self._step()

    def _step(self):
        if self.up:
            self.control.step()
        self.group.world.later(0.1, self._step)


class RaftGroup:
    def __init__(self, world, index, size, prefix=None):
        self.world, self.index, self.cluster_id = world, index, f"c{index}"
        self.machine, self.term, self.skew_ms, self.free_bytes, self.version = StateMachine(), 1, 0, None, LATEST
        self.incarnation, self.memory = "", Memory()
        self.stalled = set()
        self.ahead_ms = 0
        """How far the shard's time is ahead of its hosts' clocks."""
        self.after_order = lambda order: None
        ids = [f"{prefix or f's{index}'}-n{at}" for at in range(size)]
        self.leader = ids[0]
        self.nodes = [Node(self, node_id, f"host{at}") for at, node_id in enumerate(ids)]

    @property
    def state(self):
        return self.machine.shards

    def wall_ms(self):
        return self.host_ms() + self.ahead_ms

    def host_ms(self):
        return 1_000_000 + int(1000 * self.world.now) + self.skew_ms

    def members(self):
        return tuple(MemberView(n.node_id, n.address, f"client-{n.node_id}:1", True, n.up) for n in self.nodes)

    def apply(self, group):
        return self.machine.apply(self.machine.index + 1, header(self.wall_ms(), self.version) + encode_group(group))[0]

    def run(self, *commands):
        commands = [[word if isinstance(word, bytes) else str(word).encode() for word in argv] for argv in commands]
        return self.apply(Group(PLAIN, 0, len(commands), encode_commands(commands)))

    def when_led(self, done, work):
        self.world.later(DELAY_S, lambda: done(work(), None) if self.leader else done(0, NoLeaderError("no leader")))

    def submit(self, group, done):
        def work():
            result = self.apply(group)
            if group.kind == ORDER and (words := commands_in(group)[0])[0] == orders.SHARDS:
                self.after_order(orders.decode_order(words[1]))
            return result

        self.when_led(done, work)

    def elect(self, node_id):
        self.leader, self.term = node_id, self.term + 1

    def kill_leader(self):
        next(node for node in self.nodes if node.node_id == self.leader).up = False
        alive = [node.node_id for node in self.nodes if node.up]
        self.elect(alive[0] if 2 * len(alive) > len(self.nodes) else "")

    def keys(self):
        return self.machine.keyspace.databases[0].size


class World:
    def __init__(self, shards=1, spares=0, size=1):
        self.now, self._timers, self._order = 0.0, [], count()
        self.events, self.messages, self.bytes = [], 0, 0
        self.groups = []
        self.unreachable = set()
        """The ids of clusters that accept no connections."""
        for _ in range(shards + spares):
            self.start(size)
        for index in range(1, shards):
            self.add(index)
            self.finish()

    def __getitem__(self, index):
        return self.groups[index]

    def start(self, size=1, prefix=None, version=LATEST):
        self.groups.append(group := RaftGroup(self, len(self.groups), size, prefix))
        group.version = version
        group.run(["DEL", "nothing"])
        return group

    def record(self, event, **_fields):
        self.events.append(event)

    def later(self, delay_s, function):
        heapq.heappush(self._timers, (self.now + delay_s, next(self._order), function))

    def send(self, target, data, _timeout_s, done):
        def reply(response):
            self.bytes += len(response)
            self.later(DELAY_S, lambda: finish(response, None))

        def finish(response, error):
            if not finished:
                finished.append(True)
                done(response, error)

        finished, self.messages, self.bytes = [], self.messages + 1, self.bytes + len(data)
        nodes = [node for group in self.groups if group.cluster_id == target.cluster_id for node in group.nodes]
        node = next((node for node in nodes if node.node_id == target.node_id and node.up), None)
        if node is None or target.cluster_id in self.unreachable:
            self.later(DELAY_S, lambda: finish(None, RaftKVError(f"cannot reach {target.node_id}")))
            return
        self.later(DELAY_S, lambda: node.up and node.control.rpc.serve(data, reply))
        self.later(_timeout_s, lambda: finish(None, UnknownOutcomeError("timed out")))

    def until(self, condition, within_s=30.0):
        deadline = self.now + within_s
        while not condition():
            self.now, _, function = heapq.heappop(self._timers)
            assert self.now <= deadline, "timed out"
            function()

    def stall(self, seconds):
        """Let time pass in which nothing runs."""
        self.now += seconds
        self._timers = [(at + seconds, *rest) for at, *rest in self._timers]

    def wait(self, seconds):
        passed = []
        self.later(seconds, lambda: passed.append(True))
        self.until(lambda: passed, seconds + 1)

    def call(self, start):
        outcome = []
        start(lambda *args: outcome.extend(args))
        self.until(lambda: outcome)
        if outcome[1] is not None:
            raise outcome[1]
        return outcome[0]

    def node(self, shard):
        return [node for node in self[shard].nodes if node.up][-1]

    def change(self, change, via=0):
        return self.call(lambda done: self.node(via).control.administer(change, done))

    def add(self, index, **options):
        node = self[index].nodes[-1]
        return self.change(Add(self[index].cluster_id, node.node_id, node.address, **options))

    def status(self, via=0):
        return self.call(self.node(via).control.status)

    def finish(self):
        for _ in range(100):
            self.wait(0.2)
            if (status := self.status())["phase"] == "idle":
                return status
        raise AssertionError(status)

    def slots(self):
        """Return how many slots each shard owns, after asserting that each slot has exactly one owner."""
        claims = [
            [item for item in group.state.map.ranges() if item.shard == group.state.directory_number]
            for group in self.groups
        ]
        owned = [slot for items in claims for item in items for slot in range(item.first, item.last + 1)]
        assert sorted(owned) == list(range(SLOTS))
        return [sum(item.last + 1 - item.first for item in items) for items in claims]
