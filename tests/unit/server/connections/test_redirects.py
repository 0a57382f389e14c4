"""Refusals for a slot, on every route, with a real state machine whose moves the test drives step by step."""

from random import Random
from types import SimpleNamespace

import pytest

from raftkv.errors import NoLeaderError
from raftkv.fast.plain import SESSION, join_batch
from raftkv.machine.batch import encode_group, header
from raftkv.machine.shards import orders
from raftkv.machine.shards.directory import Directory, Shard
from raftkv.protocol.decoder import ReplyParser
from raftkv.protocol.encoder import encode_commands
from raftkv.server.client_state import SessionBatch, SharedBatch, by_group, complete_entry, encode_groups
from raftkv.server.connections import Redirector
from raftkv.server.handover import HandoverListener
from raftkv.server.reads import Readers
from raftkv.server.tracking import Tracking
from raftkv.store.slots import key_slot
from raftkv.versions import LATEST, V6
from tests.unit.server.connections.harness import Host, RequestQueue, resp

SLOT = key_slot(b"a")
MOVED = b"-MOVED %d other:2\r\n" % SLOT
LIMIT = 1 << 20


class ShardHost(Host):
    """The leader of shard 0. The slot of the key ``a`` moves to shard 1."""

    def __init__(self, directory, version=LATEST):
        super().__init__(directory)
        self.slowlog.threshold_us = -1  # the slow log would split session batches
        self.version, self.soon, self.barrier_error = version, [], None
        machine, monotonic = self.machine, self.clock.monotonic
        owners = SimpleNamespace(owner=machine.shards.map.owner, client_address=["self:1", "other:2"].__getitem__)
        self.redirector = Redirector(
            machine, owners, lambda done: done(0, self.barrier_error), monotonic, self.soon.append, self.metrics
        )
        self.redirector.apply_settings(self.settings)
        replica = SimpleNamespace(read_barrier=lambda done: done(0, None))
        self.readers = Readers(replica, machine, Random(0), self.soon.append, self.account, None)
        self.requests = self.forwarder = RequestQueue()
        self.tracking = Tracking(machine, self.clients, self.soon.append)
        HandoverListener(machine, self.tracking, self.pubsub, ()).attach()

    def connect(self):
        peer = super().connect()
        peer.client.socket_state.owner, peer.client.push = peer.connection, peer.transport.write
        return peer

    def order(self, order):
        entry = header(1000, self.version) + encode_group(orders.order_group(order))
        return self.machine.apply(self.machine.index + 1, entry)[0]

    def freeze(self):
        self.move = self.order(orders.Freeze(SLOT, SLOT, 1))

    def give(self):
        self.order(orders.Give(self.move, 1))

    def end(self, ending):
        """End the open move with ``give`` or ``abort``, and run everything that waited for that."""
        self.order(orders.Give(self.move, 1) if ending == "give" else orders.Abort(self.move))
        self.order(orders.Done(self.move))
        self.settle()

    def commit(self, count):
        taken = [self.requests.pop(0) for _ in range(count)]
        for request in taken:
            request.raw = request.raw or encode_commands(request.commands)
        owners = by_group(taken)
        entry = b"".join([header(1000, self.version), *encode_groups(owners)])
        self.machine.prepare(entry, owners)
        results = self.machine.apply(self.machine.index + 1, entry)
        self.machine.forget(entry)
        complete_entry(owners, results)

    def settle(self):
        while self.soon or self.requests:
            self.soon.pop(0)() if self.soon else self.commit(len(self.requests))

    def ask(self, peer, *lines):
        output = peer.send(*lines)
        self.settle()
        return output + peer.read()

    def open_session(self, peer):
        return ReplyParser().feed(self.ask(peer, "RAFT.SESSION OPEN"))[0].decode()

    def share(self, peers, *rows):
        batches = []
        for peer, row in zip(peers, rows, strict=True):
            peer.client.socket_state.lane = (0, 2)
            assert join_batch(batches, peer.client.socket_state, resp(*row.split("|")), LIMIT, self.routing.table)
        return batches[0]


@pytest.fixture
def node(tmp_path):
    node = ShardHost(tmp_path)
    node.order(orders.Enlist(0, Directory(1, (Shard(0, "a"), Shard(1, "b")))))
    yield node
    assert "WRONGSHARD" not in node.metrics.statistics(expired_keys=0, keyspace_hits=0, keyspace_misses=0).errors


PIPELINE = ("INCR a", "INCR b", "GET a", "INCR a")
QUEUED = b"+OK\r\n+QUEUED\r\n"
ROUTES = {
    "scanned": (PIPELINE, b":1\r\n:1\r\n$1\r\n1\r\n:2\r\n", MOVED + b":1\r\n" + MOVED * 2),
    "general": (("INCR a", "ECHO x", "INCR a"), b":1\r\n$1\r\nx\r\n:2\r\n", MOVED + b"$1\r\nx\r\n" + MOVED),
    "scanned transaction": (("MULTI", "INCR a", "EXEC"), QUEUED + b"*1\r\n:1\r\n", QUEUED + MOVED),
    "transaction": (
        ("MULTI", "INCR a", "EXEC", "ECHO x"),
        QUEUED + b"*1\r\n:1\r\n$1\r\nx\r\n",
        QUEUED + MOVED + b"$1\r\nx\r\n",
    ),
    "watch": (("WATCH a",), b"+OK\r\n", MOVED),
    "script": (("EVAL return(redis.call('incr',KEYS[1])) 1 a",), b":1\r\n", MOVED),
    "muted": (("CLIENT REPLY OFF", "INCR a", "CLIENT REPLY ON", "GET a"), b"+OK\r\n$1\r\n1\r\n", b"+OK\r\n" + MOVED),
}


@pytest.mark.parametrize("ending", ["abort", "give"])
@pytest.mark.parametrize("route", ROUTES)
def test_a_refused_command_waits_for_the_move_and_then_runs_once_or_is_redirected(node, route, ending):
    commands, after_abort, after_give = ROUTES[route]
    peer = node.connect()
    node.freeze()
    early = node.ask(peer, *commands)
    assert early in (b"", QUEUED)
    assert node.ask(peer, "PING") == b""
    node.end(ending)
    assert early + peer.read() == (after_abort if ending == "abort" else after_give) + b"+PONG\r\n"


@pytest.mark.parametrize("ending", ["abort", "give"])
def test_an_idempotent_transaction_is_not_recorded_as_refused(node, ending):
    peer = node.connect()
    node.freeze()
    assert node.ask(peer, "MULTI", "INCR a", "RAFT.ONCE name print") == QUEUED
    node.end(ending)
    assert peer.read() == MOVED if ending == "give" else b":1\r\n" in peer.read()


@pytest.mark.parametrize("ending", ["abort", "give"])
def test_only_the_refused_row_of_a_shared_batch_waits(node, ending):
    peers = [node.connect() for _ in range(3)]
    node.freeze()
    node.requests.append(SharedBatch(node.share(peers, "INCR c", "|".join(PIPELINE), "INCR c"), LIMIT, node.metrics))
    assert node.ask(peers[1], "GET b") == b""
    assert [peer.read() for peer in peers] == [b":1\r\n", b"", b":2\r\n"]
    node.end(ending)
    assert peers[1].read() == ROUTES["scanned"][1 if ending == "abort" else 2] + b"$1\r\n1\r\n"


def test_reads_continue_while_frozen_and_are_redirected_only_when_the_move_is_closed(node):
    peers = [node.connect() for _ in range(3)]
    node.freeze()
    assert node.ask(peers[0], "GET a") == b"$-1\r\n"
    node.give()
    node.readers.linearizable.add(SharedBatch(node.share(peers[:2], "GET b|GET a", "GET b"), LIMIT, node.metrics))
    assert node.ask(peers[2], "ECHO x", "MULTI", "GET a", "EXEC") == b"$1\r\nx\r\n" + QUEUED
    assert [peer.read() for peer in peers] == [b"", b"$-1\r\n", b""]
    node.end("give")
    assert [peer.read() for peer in peers] == [b"$-1\r\n" + MOVED, b"", MOVED]


def test_a_read_only_transaction_must_stay_in_one_slot(node):
    assert b"-CROSSSLOT" in node.ask(node.connect(), "ECHO x", "MULTI", "GET a", "GET b", "EXEC")


def test_replies_from_the_leader_are_resolved_too(node):
    peer = node.connect()
    node.freeze()
    node.end("give")
    peer.send("INCR b", "INCR a", "SET b x GET")
    value = b"$19\r\n\r\n-WRONGSHARD 1\r\nxx\r\n"
    node.requests.pop().complete_raw(b":1\r\n-WRONGSHARD %d\r\n%b" % (SLOT, value))
    node.settle()
    assert peer.read() == b":1\r\n" + MOVED + value


def test_a_refused_request_stays_as_it_was_sent_until_this_node_has_applied_it(node):
    peer, barriers = node.connect(), []
    node.redirector._read_barrier = barriers.append
    peer.send("INCR b", "INCR a")
    request = node.requests.pop()
    request.complete_raw(b":1\r\n-WRONGSHARD %d\r\n" % SLOT)
    node.settle()
    assert request.raw == resp("INCR b", "INCR a")
    barriers.pop()(0, None)
    node.settle()
    assert peer.read() == b":1\r\n:1\r\n"


def test_a_node_that_cannot_catch_up_with_the_refusal_does_not_repeat_the_command(node):
    peer, node.barrier_error = node.connect(), NoLeaderError("no leader")
    peer.send("INCR a")
    node.requests.pop().complete_raw(b"-WRONGSHARD %d\r\n" % SLOT)
    node.settle()
    assert peer.read() == b"-CLUSTERDOWN no leader\r\n"


def test_requests_run_again_in_order_even_if_the_slot_freezes_again(node):
    peer = node.connect()
    node.freeze()
    for item in "123":
        peer.send(f"APPEND a {item}")
    node.settle()
    node.order(orders.Abort(node.move))
    node.order(orders.Done(node.move))
    while not node.requests:
        node.soon.pop(0)()
    node.commit(1)
    node.freeze()
    assert node.ask(peer, "GET a") == b""
    node.end("abort")
    assert peer.read() == b":1\r\n:2\r\n:3\r\n$3\r\n123\r\n"


def test_no_request_starts_behind_a_refused_one(node):
    peer = node.connect()
    node.freeze()
    node.ask(peer, "APPEND a 1")
    node.order(orders.Abort(node.move))
    peer.send("APPEND a 2")
    assert not node.requests
    assert node.ask(peer, "GET a") == b":1\r\n:2\r\n$2\r\n12\r\n"


def test_a_refused_command_fails_if_a_later_one_for_its_slot_has_run(node):
    peer = node.connect()
    node.freeze()
    peer.send("SET a first")
    peer.send("SET a second")
    node.commit(1)
    node.end("abort")
    refused, _ = ReplyParser().feed(peer.read())
    assert (refused.code, node.ask(peer, "GET a")) == ("TRYAGAIN", b"$6\r\nsecond\r\n")


@pytest.mark.parametrize("commands", [("INCR a",), ("WATCH a",)])
def test_a_move_that_stays_open_ends_the_wait_with_tryagain(node, commands):
    peer = node.connect()
    node.freeze()
    node.ask(peer, *commands)
    node.clock.now += node.settings.request_timeout_ms / 1000
    node.redirector.step()
    node.settle()
    assert peer.read().startswith(b"-TRYAGAIN slot %d is moving" % SLOT)
    node.end("abort")
    assert node.ask(peer, "GET a") == b"$-1\r\n"


def test_the_command_of_a_client_that_has_left_does_not_run_again(node):
    peer = node.connect()
    node.freeze()
    node.ask(peer, "INCR a")
    peer.disconnect()
    node.end("abort")
    assert node.ask(node.connect(), "GET a") == b"$-1\r\n"


@pytest.mark.parametrize("route", ["scanned", "general", "batched", "transaction"])
def test_a_session_request_is_redirected_even_to_this_shard(node, route):
    peer = node.connect()
    session = node.open_session(peer)
    run = f"RAFT.SESSION RUN {session} 1 0"
    node.freeze()
    if route == "batched":
        rows = [(resp(f"{run} INCR a"), resp("INCR a"), 1, b"INCR", (bytes.fromhex(session), 1, 0))]
        batch = (0, 2), [peer.client.socket_state], rows, [1], SESSION, {b"INCR": 1}
        node.requests.append(SessionBatch(batch, LIMIT, node.metrics, node.account))
        node.settle()
    else:
        commands = ("MULTI", "INCR a", f"{run} EXEC") if route == "transaction" else (f"{run} INCR a",)
        node.ask(peer, *[] if route == "scanned" else ["ECHO x"], *commands)
    node.end("abort")
    assert peer.read() == b"-MOVED %d self:1\r\n" % SLOT


def test_a_blocked_client_blocks_again_for_the_rest_of_its_timeout_or_is_redirected(node):
    peer, refusal = node.connect(), b"-WRONGSHARD %d\r\n" % SLOT
    peer.send("BLPOP a 10")
    node.freeze()
    node.unblock(refusal)
    node.clock.now += 1
    node.end("abort")
    assert (peer.read(), node.blocked_clients.block.call_args.args[1].timeout_ms) == (b"", 9000)
    node.freeze()
    node.unblock(refusal)
    node.end("give")
    assert peer.read() == MOVED


def test_a_relayed_connection_learns_the_number_of_the_shard(node):
    peer = node.connect()
    peer.connection.redirects = False
    node.freeze()
    node.end("give")
    assert node.ask(peer, "GET a") == b"-MOVED %d other:2 1\r\n" % SLOT


@pytest.mark.parametrize("sharded", [False, True])
def test_the_error_of_a_script_is_no_refusal(tmp_path, node, sharded):
    host = node if sharded else ShardHost(tmp_path, V6)
    script = f"redis.call('incr',KEYS[1]);return(redis.error_reply('WRONGSHARD\\032{SLOT}'))"
    peer = host.connect()
    assert host.ask(peer, f"EVAL {script} 1 a").endswith(b"WRONGSHARD %d\r\n" % SLOT)
    assert host.ask(peer, "GET a") == b"$1\r\n1\r\n"


def test_shard_channels_follow_their_slot(node):
    subscriber, publisher = node.connect(), node.connect()
    for channel in (b"a", b"b"):
        node.pubsub.subscribe(subscriber.client, 2, [channel], wait=False)
    node.freeze()
    assert node.ask(publisher, "SPUBLISH a x") == b":1\r\n"
    subscriber.read()
    node.give()
    assert subscriber.read() == b"*3\r\n$12\r\nsunsubscribe\r\n$1\r\na\r\n:1\r\n"
    assert node.ask(publisher, "SPUBLISH a x", "SPUBLISH b x") == b""
    node.end("give")
    assert publisher.read() == MOVED + b":1\r\n"
    assert node.ask(publisher, "SSUBSCRIBE a") == MOVED
    assert node.ask(publisher, "SSUBSCRIBE b c").startswith(b"-CROSSSLOT")


def test_giving_a_slot_away_invalidates_its_cached_keys(node):
    tracked, broadcast = node.connect(), node.connect()
    node.ask(tracked, "HELLO 3", "CLIENT TRACKING ON", "GET a", "GET b")
    node.ask(broadcast, "HELLO 3", "CLIENT TRACKING ON BCAST")
    node.freeze()
    node.end("give")
    assert tracked.read() == b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\na\r\n"
    assert broadcast.read() == b">2\r\n$10\r\ninvalidate\r\n_\r\n"


def test_a_held_read_is_invalidated_after_its_reply(node):
    peer = node.connect()
    node.ask(peer, "HELLO 3", "CLIENT TRACKING ON")
    node.freeze()
    node.give()
    node.ask(peer, "GET a", "GET b")
    node.ask(node.connect(), "SET b new")
    peer.read()
    node.end("give")
    assert peer.read() == MOVED + b"_\r\n" + b"".join(
        b">2\r\n$10\r\ninvalidate\r\n*1\r\n$1\r\n%c\r\n" % key for key in b"ab"
    )
