"""A node with the RAM that the capacity page asks for survives all worst cases at once, under a real memory cap."""

from __future__ import annotations

from array import array
from contextlib import ExitStack, suppress
from itertools import chain, count
from random import Random

import pytest

from chaos.cluster import wait_until
from chaos.fuzz import resources
from chaos.fuzz.resources import MIB
from chaos.fuzz.resources_target import TIMEOUT_S
from chaos.shards import slot_of
from raftkv.admin.resp import encode
from raftkv.client.conversion import info
from raftkv.protocol.typed import ErrorText
from raftkv.server.memory.budget import PROCESS_BYTES, RAM_BYTES_MIN
from tests.forks import NEW_INTERPRETER
from tests.integration.server import test_resources
from tests.integration.server.test_resources import capped, needs_root

make_target = test_resources.make_target
pytestmark = [pytest.mark.soak, needs_root]
NAME_BYTES = 200_000
SHORT_LOG = {"log_retain_bytes": 0, "snapshot_log_bytes": 48 * MIB, "segment_bytes": MIB}
FILL_MEMORY = """(loop (br_if 0 (i32.ge_s (memory.grow (i32.const 1)) (i32.const 0))))
(memory.fill (i32.const 0) (i32.const 1) (i32.mul (memory.size) (i32.const 65536))) (loop (br 0))"""
LARGEST = [
    "script fills its heap",
    "script publishes",
    "wide transaction",
    "many large writes",
    "many large replies",
    "many transaction replies",
]


class Clients(ExitStack):
    """Each method fills one table or buffer, by offering it more than its share. The connections stay open."""

    def __init__(self, target, ram):
        super().__init__()
        self.target, self.ram = target, ram

    def connect(self):
        return self.enter_context(self.target.connect())

    def names(self, size=NAME_BYTES):
        return (b"%d" % number + b"x" * size for number in range(self.ram // 8 // size))

    def until_refused(self, commands):
        connection = self.connect()
        refusal = next(reply for command in commands if isinstance(reply := connection.call(*command), ErrorText))
        assert refusal.startswith(("OOM", "TRYAGAIN")), refusal

    def setting(self, name):
        return int(self.connect().request("CONFIG", "GET", name)[1])

    def blocked_clients(self):
        other = self.connect()
        for name in self.names(MIB // 2):
            with suppress(OSError):
                self.connect().send(encode(["BLPOP", name, 3600]))
            other.request("DEL", "absent")

    def subscriptions(self):
        self.until_refused(["SUBSCRIBE", name] for name in self.names())

    def loaded_scripts(self):
        self.until_refused(["SCRIPT", "LOAD", b"return #'%s'" % name] for name in self.names())

    def cached_scripts(self):
        connection = self.connect()
        for name in self.names():
            connection.request("EVAL", b"return -#'%s'" % name, 0)

    def session_replies(self):
        connection = self.connect()
        for size, replies in ((200, 1000), (50_000, 100), (MIB // 2, 4)):
            connection.request("SET", "reply", bytes(size))
            for _ in range(self.ram // 16 // replies // (size + 400)):
                run = "RAFT.SESSION", "RUN", connection.request("RAFT.SESSION", "OPEN")
                connection.send(b"".join(encode([*run, at + 1, 0, "GETEX", "reply"]) for at in range(replies)))
                for _ in range(replies):
                    connection.read()

    def idempotency_keys(self):
        connection = self.connect()
        connection.request("SET", "reply", bytes(NAME_BYTES))
        for number, _ in enumerate(self.names()):
            for command in (["MULTI"], ["GETEX", "reply"], ["RAFT.ONCE", number, ""]):
                connection.call(*command)

    def watched_keys(self):
        connection = self.connect()
        for name in self.names():
            connection.request("WATCH", name)
            connection.request("UNWATCH")

    def tracked_keys(self):
        connection = self.connect()
        connection.request("CLIENT", "TRACKING", "ON")
        for name in self.names():
            connection.request("GET", name)

    def data(self):
        connection, rng = self.connect(), Random(1)
        connection.request("SET", "{large}:read", bytes(100_000))
        for number in range(self.ram // 2 // 200_000):
            connection.call("SET", f"s:{number}", rng.randbytes(200_000))

    def client_buffers(self):
        """These clients stay below the limit together, so that the next ones are the largest."""
        for _ in range(self.ram // 9 // (MIB // 4)):
            with suppress(OSError):
                self.connect().send(encode(["SET", "unfinished", bytes(MIB // 4)])[:-3])

    def plugins(self):
        from tests.plugin_modules import plugin  # it needs wasmtime, which is optional

        self.connect().request("PLUGIN.LOAD", "p", plugin(fill=[FILL_MEMORY]))
        resources._send_together(self.target, 4, [["PLUGIN.CALL", "p", "fill", "0"]])

    def snapshot(self):
        connection = self.connect()
        wait_until(lambda: not isinstance(connection.call("SAVE"), ErrorText), "a snapshot", TIMEOUT_S)

    def catch_up_from_a_snapshot(self, log_mib=20):
        cluster = self.target.cluster[0]
        leader = self.enter_context(cluster.connect(node := cluster.leader(), TIMEOUT_S))

        def index(field):
            return int(cluster.status(node, field)[field])

        def is_compacted():
            """With tiering, the leader may keep all these writes until the follower has been silent for a minute."""
            leader.request("DEL", "absent")
            leader.call("COMPACT")
            return index("first_index") > first_missing

        cluster.pause(follower := cluster.follower())
        first_missing = index("last_index") + 1
        for _ in range(3):
            for number in range(log_mib):
                leader.request("DEL", Random(number).randbytes(MIB))
            wait_until(lambda: not isinstance(leader.call("SAVE"), ErrorText), "a snapshot", TIMEOUT_S)
        wait_until(is_compacted, "the compaction", TIMEOUT_S)
        cluster.resume(follower)
        wait_until(lambda: "installed the leader's" in cluster.log(follower, 1000), "the installation", TIMEOUT_S)
        cluster.wait_converged(TIMEOUT_S)

    def watch_replay(self):
        """Return the kind of the first message, or the refusal, because the memory may not suffice for a replay."""
        with self.target.connect() as connection:
            connection.request("HELLO", 3)
            index = connection.request("RAFT.WATCH", "KEY", "absent")
            connection.request("RAFT.UNWATCH")
            connection.request("DEL", "s:9")
            if isinstance(refusal := connection.call("RAFT.WATCH", "KEY", "s:9", "FROM", index + 1), ErrorText):
                assert "lacks the RAM" in refusal
                return refusal
            while (message := connection.read())[-1] == []:
                pass
            return message[0]

    def largest_requests(self):
        requests = {name: (resources.CROWDS.get(name, [1])[0], resources.REQUESTS[name]()) for name in LARGEST}
        requests["largest write"] = 1, [["DEL", Random(1).randbytes(self.setting("max-request-bytes") - 1000)]]
        requests["largest reply"] = (
            1,
            [["MGET", *["{large}:read"] * (self.setting("client-output-buffer-limit") // 101_000)]],
        )
        for name, (clients, request) in requests.items():
            for node in self.target.cluster[0].running:
                with self.target.cluster[0].connect(node, TIMEOUT_S) as connection:
                    connection.call("BGSAVE")
            with suppress(ConnectionError):  # the largest clients are disconnected
                resources._send_together(self.target, clients, request)
            report(self.target, name, self.ram)


def report(target, step, ram):
    """Check the peaks, and print them for ``pytest -s``."""
    print(f"{step}: {[peak // MIB for peak in resources.check_peaks(target, step, ram)]} MiB")


STEPS = [  # what cannot give way comes first, while its share is the largest
    Clients.blocked_clients,
    Clients.subscriptions,
    Clients.loaded_scripts,
    Clients.session_replies,
    Clients.idempotency_keys,
    Clients.cached_scripts,
    Clients.watched_keys,
    Clients.tracked_keys,
    Clients.data,
    Clients.plugins,
    Clients.snapshot,
    Clients.watch_replay,
    Clients.largest_requests,
    Clients.client_buffers,
    Clients.plugins,
    Clients.largest_requests,
]


@pytest.mark.parametrize(
    ("policy", "nodes", "maxmemory"),
    [("noeviction", 1, 128), ("tier", 3, 128), ("tier", 1, 24), ("noeviction", 1, 448)],
)
def test_full_tables_and_the_largest_requests(make_target, monkeypatch, policy, nodes, maxmemory):
    ram = max(2 * maxmemory * MIB + PROCESS_BYTES, RAM_BYTES_MIN)
    target = make_target(1, nodes, NEW_INTERPRETER, maxmemory_policy=policy, maxmemory=maxmemory * MIB)
    with capped(target, monkeypatch, ram), Clients(target, ram) as clients:
        target.start()
        for step in STEPS:
            step(clients)
            report(target, step.__name__, ram)
        keys = clients.connect().request("DBSIZE")
        target.restart()
        assert clients.connect().request("DBSIZE") == keys
        report(target, "restart", ram)


def test_a_follower_with_full_tables_installs_a_snapshot(make_target, monkeypatch):
    target = make_target(1, 3, NEW_INTERPRETER, maxmemory=128 * MIB, maxmemory_policy="noeviction", **SHORT_LOG)
    with capped(target, monkeypatch, RAM_BYTES_MIN), Clients(target, RAM_BYTES_MIN) as clients:
        target.start()
        for step in STEPS[: STEPS.index(Clients.data) + 1]:
            step(clients)
        clients.catch_up_from_a_snapshot()
        report(target, "the snapshot", RAM_BYTES_MIN)


def samples(number):
    times = array("q", range(50_000 * number, 50_000 * (number + 1))).tobytes()
    return ["TS.LOADCHUNK", "large", times, bytes(len(times))] if number else ["TS.CREATE", "large"]


GROWING = {
    "string": lambda number: ["APPEND", "large", Random(number).randbytes(4 * MIB)],
    "queue": lambda number: ["RPUSH", "large", *[Random(number).randbytes(50_000)] * 10],
    "short elements": lambda _: ["RPUSH", "large", *["abc"] * 50_000],
    "set": lambda number: ["SADD", "large", *range(10_000 * number, 10_000 * (number + 1))],
    "hash": lambda number: ["HSET", "large", *range(10_000 * number, 10_000 * (number + 1))],
    "sorted set": lambda number: ["ZADD", "large", *range(10_000 * number, 10_000 * (number + 1))],
    "stream": lambda _: ["EVAL", "for _ = 1, 5000 do redis.call('XADD', KEYS[1], '*', 'f', 'v') end", 1, "large"],
    "time series": samples,
    "document": lambda number: (
        ["JSON.ARRAPPEND", "large", "$", *['{"a":[1000,"bc"]}'] * 1000] if number else ["JSON.SET", "large", "$", "[]"]
    ),
}


@pytest.mark.parametrize(("shape", "policy"), [*((shape, "noeviction") for shape in GROWING), ("queue", "tier")])
def test_nodes_that_one_value_has_filled_restart_and_catch_up(make_target, monkeypatch, shape, policy):
    target = make_target(1, 3, NEW_INTERPRETER, maxmemory=128 * MIB, maxmemory_policy=policy, **SHORT_LOG)
    cluster = target.cluster[0]
    with capped(target, monkeypatch, RAM_BYTES_MIN), Clients(target, RAM_BYTES_MIN) as clients:
        target.start()
        if policy == "tier":  # the value moves to disk in pages, so only the disk would end it
            connection = clients.connect()
            for number in range(RAM_BYTES_MIN // 400_000):
                connection.request(*GROWING[shape](number))
        else:
            clients.until_refused(map(GROWING[shape], count()))
        wait_until(lambda: all(map(cluster.serves, cluster.running)), "the followers", TIMEOUT_S)
        cluster.probe_timeout_s = TIMEOUT_S  # a digest of millions of elements takes long
        clients.catch_up_from_a_snapshot(60 if policy == "tier" else 20)  # tiering retains a longer log
        report(target, "the snapshot", RAM_BYTES_MIN)
        target.restart()
        cluster.wait_converged(TIMEOUT_S)
        assert clients.connect().request("MEMORY", "USAGE", "large") > 64 * MIB
        report(target, "restart", RAM_BYTES_MIN)


def edits_in_branches(edit):
    return [command for number in range(15, -1, -1) for command in (["SELECT", number], edit)]


SHARED = {
    "set": (GROWING["set"], ["SPOP", "large"]),
    "string": (GROWING["string"], ["SETBIT", "large", 0, 1]),
    "document": (GROWING["document"], ["JSON.ARRPOP", "large", "$"]),
    "slot": (lambda number: ["MSET", *chain(*((f"{{t}}{number}:{key}", 1) for key in range(5000)))], ["DEL", "{t}0:0"]),
    "fields": (GROWING["hash"], ["HPEXPIRE", "large", 1, "FIELDS", 1, 0]),
}


@pytest.mark.parametrize("filled_mib", [20, 110])
@pytest.mark.parametrize("shape", SHARED)
def test_branches_that_all_edit_the_same_data(make_target, monkeypatch, shape, filled_mib):
    target = make_target(1, 1, NEW_INTERPRETER, maxmemory=128 * MIB, maxmemory_policy="noeviction")
    grow, edit = SHARED[shape]
    creations = [["BRANCH.CREATE", number] for number in range(15)]
    pipelines = [[*creations, *edits_in_branches(edit)], [command for one in creations for command in (one, edit)]]
    with capped(target, monkeypatch, RAM_BYTES_MIN), Clients(target, RAM_BYTES_MIN) as clients:
        target.start()
        connection, numbers = clients.connect(), count()
        while int(info(connection.request("INFO", "memory"))["used_memory"]) < filled_mib * MIB:
            connection.request(*grow(next(numbers)))
        for pipeline in pipelines:
            connection.send(b"".join(map(encode, pipeline)))
            errors = [reply for _ in pipeline if isinstance(reply := connection.read(), ErrorText)]
            assert all(error.startswith("OOM") for error in errors), errors
            report(target, f"{len(errors)} refusals", RAM_BYTES_MIN)
            target.restart()
            connection = clients.connect()
            connection.call(*edit)
            report(target, "restart", RAM_BYTES_MIN)
            for number in range(15):
                connection.request("BRANCH.DROP", number)


def test_a_replay_frees_dropped_branches_as_fast_as_it_makes_them(make_target, monkeypatch):
    target = make_target(1, 1, NEW_INTERPRETER, maxmemory=128 * MIB, maxmemory_policy="noeviction")
    with capped(target, monkeypatch, RAM_BYTES_MIN), Clients(target, RAM_BYTES_MIN) as clients:
        target.start()
        connection = clients.connect()
        connection.request("SETRANGE", "large", 40 * MIB, "x")
        connection.request("MSET", *chain(*((key, 1) for key in range(50_000))))
        for number in range(60):
            for command in ["BRANCH.CREATE", "b"], ["SETBIT", "large", number, 1], ["BRANCH.DROP", "b"]:
                connection.request(*command)
        report(target, "the branches", RAM_BYTES_MIN)
        target.restart()
        assert clients.connect().request("BITCOUNT", "large", 0, 100) == 60
        report(target, "restart", RAM_BYTES_MIN)


def test_a_full_tiered_node_has_room_for_a_watch_replay(make_target, monkeypatch):
    target = make_target(1, 1, NEW_INTERPRETER, maxmemory=128 * MIB)
    with capped(target, monkeypatch, RAM_BYTES_MIN), Clients(target, RAM_BYTES_MIN) as clients:
        target.start()
        clients.data()
        clients.snapshot()
        assert clients.watch_replay() == b"changes"


def large_slots():
    """Yield the commands that fill a few slots, which all begin on shard 1."""
    rng = Random(1)
    yield from (["APPEND", "a", rng.randbytes(MIB)] for _ in range(12))
    yield from (["ZADD", "d", *range(first, first + 20_000)] for first in range(0, 200_000, 20_000))
    yield from (["RPUSH", "e", *["ab"] * 10_000] for _ in range(150))
    yield from (["SET", f"{{h}}{number}", rng.randbytes(MIB)] for number in range(32))
    yield from (["APPEND", "i", rng.randbytes(MIB)] for _ in range(48))
    yield from (["SET", f"{{l}}{number}", rng.randbytes(MIB)] for number in range(150))


@pytest.mark.parametrize("nodes", [1, 3])
def test_slots_move_between_full_nodes_or_stay(make_target, monkeypatch, nodes):
    target = make_target(2, nodes, NEW_INTERPRETER, maxmemory=128 * MIB)
    cluster = target.cluster
    with capped(target, monkeypatch, RAM_BYTES_MIN), Clients(target, RAM_BYTES_MIN) as clients:
        target.start()
        connection = clients.connect()
        for command in chain(large_slots(), (["SET", f"{{b}}{number}", bytes(MIB)] for number in range(140))):
            connection.request(*command)
        keys = connection.request("DBSIZE")
        for key in "adeh":
            assert cluster.move_key(key, 0, "FORCE")["plan"]
            report(target, f"moving {key}", RAM_BYTES_MIN)
        for key in "il":
            cluster.move_key(key, 0, "FORCE", wait=False)
            refusal = f"slot {slot_of(key)} needs about"
            wait_until(lambda refusal=refusal: refusal in cluster.status()["last_error"], "the refusal", TIMEOUT_S)
            cluster.admin("CANCEL")
            cluster.wait_idle()
        assert connection.request("DBSIZE") == keys
