"""A client-side cache is never stale for longer than an invalidation message takes to arrive."""

from __future__ import annotations

from types import SimpleNamespace

from hypothesis import given
from hypothesis import strategies as st

from raftkv.protocol.decoder import ReplyParser
from raftkv.server.client_state import Client, ClientRegistry, TrackingOptions
from raftkv.server.tracking import MAX_INVALIDATIONS, RECENT_CHANGES_MAX, Tracking


class World:
    """A keyspace and the caching clients of one node."""

    def __init__(self, clients=2):
        self.values, self.soon, self.registry = {}, [], ClientRegistry()
        self.tracking = Tracking(SimpleNamespace(listen=lambda *_, **__: None), self.registry, self.soon.append)
        self.clients = [self.connect() for _ in range(clients)]

    def connect(self, **options):
        made = SimpleNamespace(cache={}, invalidated=[])
        parser = ReplyParser()

        def push(data):
            for _, keys in parser.feed(data):
                made.invalidated.append(keys)
                for key in list(made.cache) if keys is None else keys:
                    made.cache.pop(key, None)

        made.client = Client(
            id=self.registry.next_id(),
            address="",
            local_address="",
            created=0,
            close=lambda: None,
            write=lambda _: None,
            push=push,
            proto=3,
        )
        self.registry.add(made.client)
        self.tracking.start(made.client, TrackingOptions(**options))
        return made

    def read(self, who, key):
        self.tracking.read(who.client, [key])
        who.cache[key] = self.values.get(key)

    def write(self, key, value):
        self.values[key] = value
        self.tracking.changed(0, key)

    def run_loop(self):
        """Finish an event loop iteration."""
        soon, self.soon[:] = list(self.soon), []
        for function in soon:
            function()


KEYS = st.sampled_from([b"a", b"b", b"c"])
STEPS = st.one_of(
    st.tuples(st.just("read"), st.integers(0, 1), KEYS),
    st.tuples(st.just("write"), KEYS, st.integers()),
    st.tuples(st.just("turn")),
    st.tuples(st.just("replaced")),
)


@given(st.lists(STEPS, max_size=30))
def test_nothing_stale_is_kept(steps):
    world = World()
    for action, *details in steps:
        if action == "read":
            world.read(world.clients[details[0]], details[1])
        elif action == "write":
            world.write(*details)
        elif action == "turn":
            world.run_loop()
        else:
            world.tracking.replaced()
    world.run_loop()
    for client in world.clients:
        assert all(world.values.get(key) == value for key, value in client.cache.items())


@given(st.lists(st.one_of(STEPS, st.tuples(st.sampled_from(["start", "run", "reply"]), KEYS)), max_size=40))
def test_nothing_stale_is_kept_of_a_reply_that_arrives_late(steps):
    world, flights, values = World(), {}, {}
    who = world.clients[0]
    for action, *details in steps:
        if action == "write":
            world.write(*details)
        elif action == "turn":
            world.run_loop()
        elif action == "replaced":
            world.values = {key: object() for key in world.values}
            world.tracking.replaced()
        elif action == "start" and details[0] not in flights:
            flights[details[0]] = world.tracking.begin(who.client)
        elif action == "run" and details[0] in flights:
            values[details[0]] = world.values.get(details[0])
        elif action == "reply" and details[0] in values:
            world.tracking.end(who.client, flights.pop(details[0]), details)
            who.cache[details[0]] = values.pop(details[0])
    world.run_loop()
    assert all(world.values.get(key) == value for key, value in who.cache.items())


def test_a_request_that_outlasts_the_remembered_changes_has_only_stale_keys():
    world = World()
    old, young = world.clients
    old_flight = world.tracking.begin(old.client)
    for number in range(RECENT_CHANGES_MAX):
        world.write(b"%d" % number, 1)
    young_flight = world.tracking.begin(young.client)
    world.write(b"last", 1)
    world.tracking.end(old.client, old_flight, [b"0"])
    world.tracking.end(young.client, young_flight, [b"0", b"last"])
    world.run_loop()
    assert (old.invalidated, young.invalidated) == ([[b"0"]], [[b"last"]])


def test_too_many_invalidations_become_a_full_flush():
    world = World(clients=0)
    one = world.connect(broadcast=True)
    for number in range(MAX_INVALIDATIONS + 1):
        world.write(b"%d" % number, 1)
    world.run_loop()
    assert one.invalidated == [None]


def test_a_key_is_invalidated_once_and_only_for_tracking_clients():
    world = World()
    stays, leaves = world.clients
    for client in world.clients:
        world.read(client, b"a")
    world.tracking.stop(leaves.client)
    world.write(b"a", 1)
    world.write(b"a", 2)
    world.run_loop()
    world.write(b"a", 3)
    world.run_loop()
    assert (stays.invalidated, leaves.invalidated) == ([[b"a"]], [])


@given(st.lists(st.tuples(st.integers(0, 2), st.integers(0, 9)), max_size=60))
def test_a_full_table_invalidates_its_oldest_keys(steps):
    world = World()
    world.registry.tracking_bytes_max = 45_000
    for who, number in [*steps, *((0, number) for number in range(10, 15))]:
        key = bytes([number]) * 10_000
        world.write(key, 1) if who == 2 else world.read(world.clients[who], key)
        world.run_loop()
    assert [[key[0] for key in who.cache] for who in world.clients] == [[11, 12, 13, 14], []]
