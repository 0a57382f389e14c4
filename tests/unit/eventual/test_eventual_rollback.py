"""A refused script or transaction leaves an eventual database as if it had never arrived."""

from __future__ import annotations

import tracemalloc
from random import Random
from typing import Any

import pytest

from chaos.sim.variants.eventual import encoded
from raftkv.commands.registry import Argv
from raftkv.errors import CommandError, InternalError, LimitError, RefusedError, WrongTypeError
from raftkv.eventual.contents import LARGE, LIST, TEXT, CrdtSortedSet
from raftkv.eventual.disk_format import VERSION
from raftkv.eventual.entries import Entry
from raftkv.eventual.recent_keys import LIMIT_MIN, RecentKeys
from raftkv.eventual.stripes import stripe_of
from raftkv.fast import HashValue, ZSet
from raftkv.scripting import engine
from raftkv.store.usage import CREDIT_MAX, MemoryUsage
from tests.repetition import in_soak, scaled
from tests.simulation.eventual_single_writer import COMMANDS, PLACEHOLDERS, SCRIPT
from tests.unit.eventual.eventual_nodes import DATABASE, Node, WallClock, assert_digests_are_current

REFUSED = [b"MOVE", b"a", b"0"]
KEYS = [key.encode() for key in dict.fromkeys(PLACEHOLDERS["K"])]
INCREMENTS = {"string": "INCR K", "hash": "HINCRBY K V N", "zset": "ZINCRBY K N V"}
"""They are captured within the request, and so are drawn more often."""
FILLS = {"hash": "HSET", "set": "SADD", "zset": "ZADD", "list": "RPUSH"}


class Twin(Node):
    """One of several nodes with the same replica ID, whose memory is accounted."""

    def __init__(self, wall: WallClock, form: int = VERSION, unpacked_max: int = LIMIT_MIN) -> None:
        super().__init__(wall, 1, form=form)
        self.view = self.store.views[DATABASE]
        self.view.recent = RecentKeys(unpacked_max)
        self.usage = MemoryUsage(self.view, 1)

    def next_incarnation(self) -> int:
        return 0

    def sort_marks(self) -> None:
        """A rollback may reorder the marks of a container, and format 1 attaches a TTL to whichever come first."""
        for key in KEYS:
            if isinstance(mark := self.view.entries[stripe_of(key)].get(key), Entry):
                for content in mark.contents.values():
                    content.marks = dict(sorted(content.marks.items()))

    def measured_state(self) -> dict[str, Any]:
        """Like :meth:`state`, after measuring every key, because the accounting lags behind some captures."""
        self.view.ledger.changed.update(KEYS)
        return self.state()

    def _accounting_error(self) -> int:
        if self.usage.ledger is not self.view.ledger:
            self.usage = MemoryUsage(self.view, 1)
        self.usage.update_sizes(CREDIT_MAX)
        return self.usage.ledger.total - sum(
            self.view.weigh(key, value) & -16 for key in KEYS if (value := self.view.stored(key)) is not None
        )

    def state(self) -> dict[str, Any]:
        store, view = self.store, self.view
        return {
            "keys": [(key, _listed(view.raw(key)), view.expiries.get(key)) for key in view.stored_keys()],
            "counts": (view.size, view.expires_count, sorted([*view.soonest_keys(9), *view._unindexed])),
            "metadata": [self._metadata(key) for key in KEYS],
            "digests": view.digests.tolist(),
            "seen": [dict(vector) for vector in store.seen],
            "changes": (
                [*view.changed_keys.items()],
                [(content.key, [*content.touched.items()]) for content in view.home.touched],
                view.flushed,
                [*view._saved],
            ),
            "garbage": (sorted(store.tombstones, key=repr), dict(store.unresolved), len(view.home.garbage._pending)),
            "pops": dict(store.conflicts._popped),
            "quarantine": ({key: dict(held.vector) for key, held in view.quarantined.items()}, dict(store.withheld)),
            "operations": [operation.stamp for operation in self.log],
            "accounting": self._accounting_error(),
        }

    def _metadata(self, key: bytes) -> Any:
        mark, is_counted = self.view.entries[stripe_of(key)].get(key), key in self.view.counted[stripe_of(key)]
        if not isinstance(mark, Entry):
            return repr(mark), is_counted
        contents = {
            kind: (
                _listed(content.value if kind == TEXT else content),
                {element: item if type(item) is bytes else repr(item) for element, item in content.marks.items()},
                kind == LIST and [*content.places],
                (content.digest, content.newest, sorted(content.counted or ()), [*content.touched], content.undo_log),
            )
            for kind, content in mark.contents.items()
        }
        return contents, mark.births, dict(mark.deadlines), mark.digest, mark.lapsed, mark.orphaned_in, is_counted


def _listed(value: Any) -> Any:
    if value is None or type(value) is bytes:
        return value
    rows = value.scores if isinstance(value, ZSet) else value
    return type(value), [*(rows.items() if isinstance(value, HashValue | ZSet) else rows)]


def script(commands: list[Argv], ending: str = "return replies") -> Argv:
    text = (SCRIPT % "pcall").replace("return replies", ending)
    return [b"EVAL", text.encode(), b"0", *(word for argv in commands for word in (b"%d" % len(argv), *argv))]


def fill(kind: str, key: bytes, size: int) -> Argv:
    if kind == "string":
        return [b"SET", key, b"x" * size * 64]
    names = [b"v" if kind == "list" and number % 2 else b"%d" % number for number in range(size)]
    return [FILLS[kind].encode(), key, *(word for name in names for word in [name] * (1 + (kind in INCREMENTS)))]


class History:
    """Gives the same writes to ``node`` and ``twin``, and refused requests to ``node`` only."""

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self.wall, form = WallClock(), random.choice((1, VERSION, VERSION, VERSION))
        unpacked_max = random.choice((0, LIMIT_MIN, LIMIT_MIN))
        self.both = self.node, self.twin = Twin(self.wall, form, unpacked_max), Twin(self.wall, form, unpacked_max)
        self.peer = Node(self.wall, 2, form=form)
        self.kinds = [[*COMMANDS][seed % 5], random.choice([*COMMANDS][:5])]
        self.templates = [template for kind in (*self.kinds, "key") for template in COMMANDS[kind]]
        increments = [INCREMENTS.get(kind, "INCR K").split() for kind in self.kinds]
        self.templates += COMMANDS["database"] + [*increments * 3, ["DEL", "K"], ["PEXPIRE", "K", "T"]] * 3

    def commands(self, count: int) -> list[Argv]:
        return [self._command() for _ in range(count)]

    def _command(self) -> Argv:
        random = self.random
        if random.random() < 0.08:
            return fill(random.choice(self.kinds), random.choice(KEYS), random.choice((5, 70, LARGE + 9)))
        words = [random.choice(PLACEHOLDERS.get(word, (word,))) for word in random.choice(self.templates)]
        return encoded([words])[0]

    def advance(self) -> None:
        """Write concurrently, let time pass, and do some of a node's background work."""
        random = self.random
        self.peer.transaction(self.commands(random.randrange(4)))
        commands, key = self.commands(random.randrange(4)), random.choice(KEYS)
        pulls, packs, expires = (random.random() < 0.5 for _ in range(3))
        self.wall.ms += random.choice((1, 1, 100))
        for node in self.both:
            node.transaction(commands)
            if pulls:
                node.replicate_from(self.peer)
            if packs:
                node.view.pack(key)
            if expires:
                node.store.remove_due(self.wall.ms, 9, keep=lambda *_: True)
        if random.random() < 0.3:
            self.peer.replicate_from(self.node)

    def refuse_after_each_step(self) -> None:
        """The request follows commands of the same batch, which have not been captured yet."""
        node, twin, random = self.node, self.twin, self.random
        earlier, commands = self.commands(random.choice((0, 0, 2))), self.commands(random.randint(1, 6))
        for one in self.both:
            one.runner.run(one.context(), earlier)
        wanted = twin.measured_state()
        assert node.measured_state() == wanted
        for length in range(1, len(commands) + 1):
            steps, cut = commands[:length], random.randrange(length)
            refusing = script([argv for argv in steps if argv[0] != b"EVAL"], "redis.call('MOVE', 'a', 0)")
            transaction = random.choice(
                (None, [*steps, REFUSED], [*steps[:cut], refusing], [script(steps[:cut]), *steps[cut:], REFUSED])
            )
            if transaction is None:
                assert isinstance(node.runner.run_one(node.context(), refusing), RefusedError)
            else:
                assert node.runner.run_transaction(node.context(), transaction).code == "EXECABORT"
            assert node.state() == wanted, (earlier, transaction or refusing)
        twin.commands, twin.store.clock.time = node.commands, node.store.clock.time
        for one in self.both:
            one.sort_marks()
        accepted = commands if random.random() < 0.5 else []
        assert repr(node.multi(accepted)) == repr(twin.multi(accepted))
        assert node.measured_state() == twin.measured_state()

    def assert_converges(self) -> None:
        self.peer.replicate_from(self.node)
        self.node.replicate_from(self.peer)
        assert (self.node.content(), self.node.digests()) == (self.peer.content(), self.peer.digests())
        assert_digests_are_current(self.node)


@pytest.mark.parametrize(
    "seeds", [*(range(at, at + 5) for at in range(0, 40, 5)), in_soak(range(40, 40 + scaled(500)))], ids=str
)
def test_a_refusal_after_any_step_leaves_no_trace(seeds: range) -> None:
    for seed in seeds:
        history = History(seed)
        for _ in range(12):
            history.advance()
            history.refuse_after_each_step()
        history.assert_converges()


def commands_of(text: str) -> list[Argv]:
    return encoded(part.split() for part in text.split(";"))


@pytest.mark.parametrize("edits", ["LREM a 0 v; LPUSH a x", "LPOP a; FLUSHDB"])
def test_removals_from_a_large_list_are_undone(edits: str) -> None:
    node = Twin(WallClock())
    node.run(*fill("list", b"a", LARGE))
    before = node.measured_state()
    assert node.multi([*commands_of(edits), REFUSED]).code == "EXECABORT"
    assert node.state() == before


def test_a_write_of_an_unchanged_score_is_not_taken_for_part_of_an_increment() -> None:
    node, peer = Node(wall := WallClock(), 1), Node(wall, 2)
    node.run("ZADD", "a", 5, "x")
    peer.replicate_from(node)
    peer.multi(commands_of("ZREM a x; ZADD a 2 y"))
    node.multi(commands_of("ZADD a 5 x; ZINCRBY a 1 y"))
    peer.replicate_from(node)
    assert peer.content()[b"a"][0] == ("zset", [(b"y", 3.0), (b"x", 5.0)])


def test_a_failed_capture_ends_the_savepoint(monkeypatch: pytest.MonkeyPatch) -> None:
    node, peer = Node(wall := WallClock(), 1), Node(wall, 2)
    node.store.report = lambda *_: None
    with monkeypatch.context() as patch:
        patch.setattr(CrdtSortedSet, "fill", lambda *_: 1 / 0)
        replies = node.multi([*commands_of("INCR a; ZINCRBY b 1 x"), REFUSED])
    assert isinstance(replies, list), "EXECABORT would claim that nothing has changed"
    peer.replicate_from(node)
    assert (node.store.failed_captures, node.content()) == (1, peer.content())


@pytest.mark.parametrize("deletion", ["DEL a", "FLUSHDB"])
def test_a_quarantine_that_a_refused_request_has_ended_goes_on(deletion: str) -> None:
    node = Twin(WallClock())
    node.store.report = lambda *_: None
    node.transaction(commands_of("INCR a; SET {a}c v"))
    node.store.quarantine(DATABASE, b"a", ValueError())
    before = node.measured_state()
    assert node.multi([*commands_of(f"{deletion}; INCR a"), REFUSED]).code == "EXECABORT"
    assert node.multi(commands_of("SET b v; GET a")).code == "EXECABORT"
    assert node.state() == before
    assert node.multi(commands_of(f"{deletion}; INCR a"))[1] == 1


@pytest.mark.parametrize(
    "refused", ["SETNX b v", "COPY a b DB 0", "XADD b * f v", "HEXPIRE a 5 FIELDS 1 f", "SELECT 0"]
)
def test_what_only_eventual_databases_refuse_rolls_a_script_back(refused: str) -> None:
    node = Node(WallClock(), strict=True)
    call = f"redis.call({', '.join(map(repr, refused.split()))})"
    reply = node.run("EVAL", f"redis.call('HINCRBY', 'a', 'f', 1) {call}", 0)
    assert isinstance(reply, CommandError)
    assert (node.content(), node.log) == ({}, [])


def test_a_script_that_uses_up_its_steps_is_rolled_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine, "LIMITS", engine.Limits(steps=100_000))
    node = Node(WallClock())
    reply = node.run("EVAL", "redis.call('INCR', 'a') while true do end", 0)
    assert isinstance(reply, LimitError)
    assert "has written nothing" in str(reply)
    assert (node.content(), node.log) == ({}, [])


def test_errors_that_redis_gives_too_and_caught_refusals_keep_the_other_writes() -> None:
    node, peer = Node(WallClock(), 1), Node(WallClock(), 2)
    assert isinstance(node.multi(commands_of("INCR a; SADD a x; INCR a"))[1], WrongTypeError)
    assert isinstance(node.run("EVAL", "redis.call('INCR', 'a') error('mine')", 0), CommandError)
    node.run(*script([REFUSED, [b"INCR", b"a"]]))
    peer.replicate_from(node)
    assert peer.run("GET", "a") == b"4"


@pytest.mark.parametrize("is_script", [False, True])
def test_an_unexpected_exception_rolls_the_request_back(monkeypatch: pytest.MonkeyPatch, is_script: bool) -> None:
    node, reports = Twin(WallClock()), []
    node.store.report = lambda error, *_: reports.append(error)
    node.run("ZADD", "b", 1, "x", 2, "y")
    before, commands = node.measured_state(), commands_of("INCR a; ZADD b 3 z; ZREM b x")
    monkeypatch.setattr(CrdtSortedSet, "remove", lambda *_: 1 / 0)
    assert isinstance(node.run(*script(commands)) if is_script else node.multi(commands), InternalError)
    assert (node.state(), len(reports)) == (before, 1)


@pytest.mark.parametrize(
    ("kind", "edits"),
    [
        ("hash", "HDEL a 7; HINCRBY a 8 1"),
        ("set", "SREM a 7; INCR b"),
        ("zset", "ZREM a 7; ZINCRBY a 1 8"),
        ("list", "LPOP a; RPUSH a x; INCR b"),
        ("hash", "DEL a; INCR a"),
    ],
)
def test_a_large_container_is_not_copied(kind: str, edits: str) -> None:
    node = Node(WallClock())
    node.run(*fill(kind, b"a", 5000))
    node.multi([*commands_of(edits), REFUSED])  # the containers in Python build an index once
    tracemalloc.start()
    try:
        assert isinstance(node.multi(commands_of(edits)), list)
        assert tracemalloc.get_traced_memory()[1] < 20_000
    finally:
        tracemalloc.stop()
