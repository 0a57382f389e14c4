"""The entry of a blocking pop decides the transaction that has run its hooks, so its element can be put back."""

import pytest

from raftkv.machine.blocked_clients import block_group, leave_group
from raftkv.server.shards import Pop, Transaction
from raftkv.server.shards.tasks import Task
from raftkv.server.shards.transactions.values import SMALL_ELEMENTS_MAX
from tests.unit.hooks.hook_node import library
from tests.unit.server.shards.twin_world import TwinWorld, direct, encoded, key_on, owner

ORIGIN = b"n1/run"
NIL = b"*-1\r\n"


class Scene:
    """A queue on shard 0, whose pops a hook counts on shard 2."""

    def __init__(self, *fill):
        self.world = world = TwinWorld()
        self.queue, self.counter = key_on(world, 0, "queue"), key_on(world, 2, "count")
        bodies = {"count": f"redis.call('INCR', '{self.counter}')", "keep": "return redis.call('LLEN', keys[1]) > 1"}
        world.define(library(**bodies), ["HOOK.ADD", "count", "queue*", "AFTER", "count", "ON", "BLPOP", "BZPOPMIN"])
        world.load([fill[0], self.queue, *fill[1:]])
        self.ended, self.handed = [], []

    def prepare(self, *argv, keys=None):
        """Run the transaction until it hands its lock over, or ends."""
        control, self.argv = self.world.node(1).control, encoded(argv)
        pop = Pop(encoded(keys or [self.queue]), lambda *handed: self.handed.extend(handed))
        steps = control.transactions.run(Transaction(0, [self.argv], 3, has_left_slots=True, pop=pop))
        Task(control.replica.call_later, steps, lambda *result: self.ended.extend(result))
        self.world.until(lambda: self.handed or self.ended)

    def ask(self, client=1):
        """Log the pop, and return its reply in RESP2 and RESP3."""
        shard = owner(self.world, self.queue)
        shard.apply(block_group(ORIGIN, client, 1, 0, 0, self.argv, None, self.handed[0]))
        return shard.machine.blocked.by_origin[ORIGIN][client].reply

    def finish(self):
        self.handed[1](True, None)
        self.world.until(lambda: self.ended)
        self.world.assert_idle()

    def state(self):
        return direct(self.world, "LLEN", self.queue), direct(self.world, "GET", self.counter)


@pytest.mark.parametrize("length", [1, SMALL_ELEMENTS_MAX + 1])
def test_the_element_returns_although_the_coordinator_does_nothing_more(length):
    scene = Scene("RPUSH", *range(length))
    scene.prepare("BLPOP", scene.queue, 0)
    assert scene.ask()[0].endswith(b"\r\n$1\r\n0\r\n")
    scene.world.wait(3)
    assert scene.state() == (length - 1, b"1")
    owner(scene.world, scene.queue).apply(leave_group(ORIGIN, 1, 0))
    assert (scene.state(), direct(scene.world, "LINDEX", scene.queue, 0)) == ((length, b"1"), b"0")
    scene.world.assert_idle()


@pytest.mark.parametrize("score", [b"1.5", b"3", b"inf"])
def test_the_reply_has_both_protocols(score):
    scene = Scene("ZADD", score, "a")
    scene.prepare("BZPOPMIN", scene.queue, 0)
    resp2, resp3 = scene.ask()
    assert resp2.endswith(b"$%d\r\n%b\r\n" % (len(score), score))
    assert resp3.endswith(b",%b\r\n" % score)
    scene.finish()


def test_a_copy_of_the_pop_gets_nothing():
    scene = Scene("RPUSH", "a", "b")
    scene.prepare("BLPOP", scene.queue, 0)
    assert (scene.ask(1)[0] != NIL, scene.ask(2)[0]) == (True, NIL)
    scene.finish()
    assert scene.state() == (1, b"1")


def test_a_pop_that_arrives_after_the_coordinator_has_given_up_gets_nothing():
    scene = Scene("RPUSH", "a")
    scene.prepare("BLPOP", scene.queue, 0)
    scene.finish()
    assert (scene.ask()[0], scene.state()) == (NIL, (1, None))


def test_a_check_refuses_the_pop_and_the_writes_of_its_hooks():
    scene = Scene("RPUSH", "a", "b")
    scene.world.define(["HOOK.ADD", "keep", "queue*", "CHECK", "keep"])
    scene.prepare("BLPOP", scene.queue, 0)
    scene.world.assert_idle()
    assert (scene.ended[0].startswith(b"-REJECTED "), scene.state()) == (True, (2, None))


def test_a_decision_that_the_shard_declines_pops_nothing():
    scene = Scene("RPUSH", "a")
    scene.prepare("BLPOP", scene.queue, 0)
    scene.world.define(["HOOK.ADD", "keep", "other*", "CHECK", "keep"], shards=[0])
    assert scene.ask()[0] == NIL
    scene.finish()
    assert scene.state() == (1, None)


def test_nothing_is_handed_over_if_an_earlier_key_has_been_filled():
    scene = Scene("RPUSH", "a")
    later = key_on(scene.world, 1, "queue")
    scene.world.load(["RPUSH", later, "b"])
    scene.prepare("BLPOP", scene.queue, later, 0, keys=[scene.queue, later])
    scene.world.assert_idle()
    assert (scene.ended, scene.state()) == ([b"", None], (1, None))
