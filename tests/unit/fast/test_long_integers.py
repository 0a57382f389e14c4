"""Lists and small hashes store long integers in binary, which nothing but their memory reveals."""

from contextlib import suppress
from itertools import count

import pytest

from raftkv import fast
from raftkv.protocol.encoder import encode_commands
from raftkv.store.keyspace import Keyspace
from tests.unit.fast.test_container_undo import run_savepoint
from tests.unit.fast.test_containers import MODELS, Calls, compiled, contents, grow_and_shrink

KINDS = pytest.mark.parametrize("kind", ["HashValue", "ListValue"])
EXTREMES = (2**63 - 1, -(2**63), 10**16, -(10**15))
LOOKALIKES = (b"%d" % 2**63, b"0%d" % 10**17, b"+%d" % 10**17, b"%d" % (10**16 - 1), b"\xff" * 8, b"", b"1" * 300)


class IntegerCalls(Calls):
    def __init__(self, seed, other_share=0.0):
        super().__init__(seed)
        self.other_share = other_share

    def string(self):
        rng = self.rng
        if rng.random() < self.other_share:
            return rng.choice(LOOKALIKES)
        return b"%d" % (rng.choice(EXTREMES) if rng.random() < 0.1 else rng.randrange(10**18, 2**63))


@pytest.mark.parametrize(("kind", "most"), [("HashValue", 17), ("ListValue", 11)])
def test_long_integers_take_about_eight_bytes(kind, most):
    value = getattr(compiled, kind)(IntegerCalls(0).fill(kind, 500))
    assert value.copy().memory(0) == value.memory(0) < most * len(value)


@KINDS
@pytest.mark.parametrize("other_share", [0, 0.002, 0.05])
def test_c_and_python_agree(kind, other_share):
    grow_and_shrink(kind, IntegerCalls(1, other_share))


@KINDS
@pytest.mark.parametrize("size", [1, 64, 65, 550])
@pytest.mark.parametrize("other_share", [0, 0.02])
def test_rollbacks_and_packing_keep_the_contents(kind, size, other_share):
    items = IntegerCalls(size).fill(kind, size)
    value, model = getattr(compiled, kind)(items), getattr(MODELS[kind], kind)(items)
    model = run_savepoint(kind, value, model, IntegerCalls(size + 1, other_share), [], 0)
    value.stop_logging()
    assert contents(compiled.unpack_container(type(value), compiled.pack_container(value))) == contents(model)


def test_a_copy_that_becomes_binary_counts_its_own_memory():
    numbers = IntegerCalls(0).fill("ListValue", 60)
    value = compiled.ListValue([b"text", *numbers])
    value.popleft()
    assert value.copy().memory(0) == compiled.ListValue(numbers).memory(0) < value.memory(0)


@KINDS
@pytest.mark.parametrize("text", LOOKALIKES, ids=len)
def test_a_failed_change_to_strings_loses_nothing(kind, text, allocation_hooks):
    items = IntegerCalls(0).fill(kind, 20)
    model = getattr(MODELS[kind], kind)(items)
    name, args = ("update", ([(min(items), text)],)) if kind == "HashValue" else ("__setitem__", (7, text))
    for allowed in count():
        method = getattr(value := getattr(compiled, kind)(items), name)
        with suppress(MemoryError):
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                method(*args)
            finally:
                allocation_hooks.remove_mem_hooks()
            break
        assert contents(value) == contents(model)
    getattr(model, name)(*((dict(*args),) if kind == "HashValue" else args))
    assert contents(value) == contents(model)


@pytest.mark.skipif(fast.FORM != "c", reason="only C has a fast path")
def test_the_fast_path_replies_with_digits():
    db, a, b = Keyspace()[0], -(2**63), 10**16
    db.set(b"allocates", b"")
    for command, reply in [
        (f"HSET h {a} {b} {b} {a}", ":2"),
        (f"HGET h {b}", f"$20 {a}"),
        (f"HINCRBY h {a} 1", f":{b + 1}"),
        (f"HMGET h {a} {b + 1}", f"*2 $17 {b + 1} $-1"),
        ("HGETALL h", f"*4 $20 {a} $17 {b + 1} $17 {b} $20 {a}"),
        (f"HINCRBY h {a} -{b}", ":1"),
        ("HVALS h", f"*2 $1 1 $20 {a}"),
        (f"RPUSH l {a} {b}", ":2"),
        ("LRANGE l 0 -1", f"*2 $20 {a} $17 {b}"),
        ("RPOP l", f"$17 {b}"),
    ]:
        replies = db.run(encode_commands([command.encode().split()]), 0, 1, 2, writes=True)[3]
        assert replies.split() == reply.encode().split(), command
