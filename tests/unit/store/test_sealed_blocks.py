"""Sealing the blocks of a stream saves memory, and changes nothing that can be observed."""

from __future__ import annotations

import os
import re
import struct
import tracemalloc
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random

import pytest

from raftkv.errors import InvariantError
from raftkv.fast import FORM, pack_parts, seal_entries, sealed_blocks, unpack_parts, unseal_entries
from raftkv.hooks.streams import Arrivals
from raftkv.store import stream as streams
from raftkv.store.dump import dump
from raftkv.store.keyspace import Keyspace
from raftkv.store.stream import ID_MAX, ID_MIN, Stream, id_of
from raftkv.store.stream_blocks import Block, SealedBlock
from raftkv.store.value_types.streams import STREAM
from raftkv.util import forked
from tests.repetition import in_soak, scaled

needs_c = pytest.mark.skipif(FORM != "c", reason="only the C version encodes blocks")
U64 = 2**64


def stream_of(size):
    stream = Stream()
    for number in range(size):
        pairs = [b"sensor", b"%d" % (number % 100), b"value", b"reading%d" % number]
        stream.append(id_of(1_800_000_000_000 + number // 9, number % 9), pairs)
    return stream


def history(seed):
    """Change a stream at random. Yield every result, and now and then all that can be seen of the stream."""
    rng, stream, ids, ms, sequence = Random(seed), Stream(), [ID_MIN], 0, 0
    for step in range(60):
        for _ in range(rng.choice((0, 1, 3, 90))):
            if rng.random() < 0.3:
                ms, sequence = ms + rng.choice((1, 127, 128, 2**50)), rng.choice((0, 128, U64 - 9999))
            ids.append(id_of(ms, sequence := sequence + 1))
            size = rng.choices((0, 99, 9, 10, 100, 128, 3000, 32_750, 32_760), (99, 99, 99, 99, 9, 9, 2, 1, 1))[0]
            stream.append(ids[-1], [b"f", rng.randbytes(size)] * rng.choices((1, 2, 40), (40, 5, size < 99))[0])
        one, other = sorted(rng.choices(ids, k=2))
        most = max(len(stream) - rng.randrange(30), 0)
        yield stream.delete(one), stream.get(other), stream.between(one, other, 120, reverse=step % 2 == 0)
        match rng.randrange(8):
            case 0:
                yield [stream.delete(entry_id) for entry_id in ids[-rng.randrange(1, 110) :]]
            case 1:
                yield stream.trim_to_length(most, rng.choice((None, 0)))
            case 2:
                yield stream.trim_below(min(rng.choices(ids, k=5)), rng.choice((None, 0)))
            case 3:
                yield stream.trim_with_groups(most, None, 0, acked=True)
            case 4:
                stream, before = stream.copy(), stream
                before.delete(other)
            case 5:
                stream = Stream.unpack(stream.pack())
        yield stream.first_entry_id, stream.last_entry_id, stream.memory(), stream.pack()
    yield list(stream), stream.between(ID_MIN, ID_MAX), list(stream.digest_parts()), list(STREAM.write_rdb(stream))


@pytest.mark.parametrize("seeds", [range(3), in_soak(range(3, 3 + scaled(100)))], ids=str)
def test_a_stream_behaves_as_if_no_block_were_sealed(seeds, monkeypatch):
    for seed in seeds:
        seen = list(history(seed))
        with monkeypatch.context() as patch:
            patch.setattr(streams, "SEALED_BYTES_MAX", -1)
            assert seen == list(history(seed)), f"seed {seed}"


def test_only_the_blocks_at_the_ends_stay_open():
    stream = stream_of(450)
    for block in stream.blocks.copy():
        stream.delete(block.last)
    assert [type(block) for block in stream.blocks] == [Block, SealedBlock, SealedBlock, SealedBlock, Block]
    assert [type(block) for block in Stream.unpack(stream.pack()).blocks] == [SealedBlock] * 5


@needs_c
def test_an_entry_takes_little_more_than_its_values():
    assert STREAM.measure_memory(stream_of(3000), 0) < 24 * 3000


def test_a_snapshot_holds_two_copies_of_a_long_stream_at_most():
    keyspace, stream = Keyspace(), Stream()
    for number in range(1, 1000):
        stream.append(id_of(number, 0), [b"f", bytes(4000)])
    keyspace[0].set(b"k", stream)
    tracemalloc.start()
    try:
        assert sum(map(len, dump(keyspace))) * 2.5 > tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


def test_hooks_pay_nothing_for_a_block_that_is_only_sealed_on_one_side():
    old, new = stream_of(250), stream_of(250)
    old.blocks[:] = old.open_blocks()
    for pair in (old, new), (new, old):
        assert not list(Arrivals(None).as_commands(b"k", *pair))


@pytest.mark.parametrize(
    "pair", [(seal_entries, unseal_entries), (sealed_blocks.seal_entries, sealed_blocks.unseal_entries)]
)
def test_a_damaged_block_is_not_sealed_or_comes_back_as_it_was(pair):
    seal, unseal = pair
    block = stream_of(4).blocks[0]
    for part in block.rows, block.data:
        for at in range(len(part)):
            for flipped in 1, 0x10, 0x80:
                part[at] ^= flipped
                if (sealed := seal(block.rows, block.data)) is not None:
                    assert unseal((sealed,), len(block.rows), len(block.data)) == (block.rows, block.data)
                part[at] ^= flipped


@needs_c
def test_unsealing_checks_its_arguments():
    block = stream_of(4).blocks[0]
    sealed, rows, data = seal_entries(block.rows, block.data), len(block.rows), len(block.data)
    wrong = [(sealed[:size], rows, data) for size in range(len(sealed))]
    wrong += [(sealed, size, data) for size in range(-1, rows + 50) if size != rows]
    wrong += [(sealed, rows, size) for size in range(-1, data + 50) if size != data]
    for entries, *sizes in [*wrong, (sealed[:44] + b"\xff" * 99, rows, data)]:
        with pytest.raises(ValueError, match="block"):
            unseal_entries((entries,), *sizes)
    for wrong_block in (), (None,), sealed:
        with pytest.raises((IndexError, TypeError)):
            unseal_entries(wrong_block, rows, data)


@needs_c
def test_sealing_and_unsealing_survive_a_failed_allocation(allocation_hooks):
    _, _, rows, data = stream_of(4).blocks[0]
    for allowed in count():
        with suppress(MemoryError):
            allocation_hooks.set_nomemory(allowed, allowed + 1)
            try:
                result = unseal_entries((seal_entries(rows, data),), len(rows), len(data))
            finally:
                allocation_hooks.remove_mem_hooks()
            break
    assert allowed > 3
    assert result == (rows, data)


@needs_c
def test_a_forked_child_reads_a_stream_without_copying_its_pages():
    stream = Stream()
    for number in range(40_000):
        stream.append(id_of(number + 1, 0), [b"f", bytes(500)])

    def private_bytes():
        return 1024 * int(re.search(r"Private_Dirty: +(\d+)", Path("/proc/self/smaps_rollup").read_text())[1])

    def read():
        before = private_bytes()
        size = sum(map(len, stream.split()))
        assert private_bytes() - before < size // 3

    assert os.waitpid(forked.start("reading", read), 0)[1] == 0


@needs_c
@pytest.mark.parametrize("seed", range(3))
def test_ranges_are_read_alike_in_c_and_in_python(seed, monkeypatch):
    def read():
        rng, stream = Random(seed), stream_of(450)
        stream.append(ID_MAX, [b"own", b""])
        ids = [ID_MIN, *stream.ids_between(ID_MIN, ID_MAX, None)]
        for _ in range(200):
            stream.delete(rng.choice(ids))
            span = *rng.choices(ids, k=2), rng.choice([None, 0, 1, 7, 150, 2**63 - 1])
            yield stream.ids_between(*span), stream.replies_between(*span), stream.replies_between(*span, reverse=True)

    seen = [*read(), *history(seed)]
    monkeypatch.setattr(streams, "read_stream_range", sealed_blocks.read_stream_range)
    assert seen == [*read(), *history(seed)]


@needs_c
def test_a_range_of_damaged_blocks_is_declined_or_bounded():
    rng, (sealed, opened), declined = Random(1), stream_of(110).blocks, 0
    for _ in range(2000):
        block, part = rng.choice([(sealed, "entries"), (opened, "rows"), (opened, "data")])
        good = getattr(block, part)
        at = rng.randrange(len(good))
        bad = block._replace(**{part: good[:at] + rng.randbytes(2) + good[at + 2 :] * rng.randrange(2)})
        found = streams.read_stream_range([bad], ID_MIN, ID_MAX, 90, rng.randrange(2), rng.randrange(3))
        assert found is None or len(found) <= 90
        declined += found is None
    assert declined


def test_measured_memory_is_near_what_is_allocated():
    tracemalloc.start()
    try:
        stream = stream_of(3000)
        assert STREAM.measure_memory(stream, 0) == pytest.approx(tracemalloc.get_traced_memory()[0], rel=0.1)
    finally:
        tracemalloc.stop()


@needs_c
def test_the_copy_of_a_short_stream_is_compact():
    assert stream_of(64).copy().measure(0) < 32 * 64


@pytest.mark.parametrize("size", [1, 3, 100])
def test_a_short_stream_is_packed_like_any_other(size):
    stream = stream_of(size)
    for _ in range(3):
        loaded = Stream.unpack(stream.pack())
        assert stream.pack() == loaded.pack() == pack_parts(stream._parts())
        assert (list(loaded), loaded.memory()) == (list(stream), stream.memory())
        stream.delete(stream.first_entry_id)


@needs_c
def test_loaded_and_sealed_short_streams_share_their_field_names():
    one, other = (Stream.unpack(stream_of(size).pack()) for size in (1, 2))
    (sealed := stream_of(3)).seal()
    assert one.blocks[0].fields is other.blocks[0].fields is sealed.blocks[0].fields


@needs_c
def test_a_damaged_short_stream_is_loaded_alike_in_c_and_in_python(monkeypatch):
    def outcome(raw):
        try:
            stream = Stream.unpack(raw)
        except (InvariantError, ValueError, struct.error) as error:
            return type(error)
        return stream.blocks, stream.pack()

    good = stream_of(3).pack()
    parts, _ = unpack_parts(good)
    inputs = [good[:at] + bytes([byte ^ bit]) + good[at + 1 :] for at, byte in enumerate(good) for bit in (1, 0x80)]
    for at, part in enumerate(parts):
        inputs += [pack_parts([*parts[:at], (part * 2)[:size], *parts[at + 1 :]]) for size in range(len(part) + 2)]
    seen = [*map(outcome, inputs)]
    monkeypatch.setattr(streams, "read_short_stream", sealed_blocks.read_short_stream)
    assert seen == [*map(outcome, inputs)]
