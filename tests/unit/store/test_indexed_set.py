"""IndexedSet has the contents of a built-in set and the order of a list."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.fast import IndexedSet

MEMBERS = [b"%d" % number for number in range(12)]
members = st.sampled_from(MEMBERS)
changes = st.lists(st.tuples(st.sampled_from(["add", "discard", "pop_at", "update"]), members), max_size=60)


def consistent(found: IndexedSet) -> bool:
    """Return whether iteration, positions and lookups agree."""
    listed = list(found)
    return [found.at(at) for at in range(len(found))] == listed and all(member in found for member in listed)


def change(target: IndexedSet, what: str, member: bytes) -> None:
    if what == "add":
        target.add(member)
    elif what == "discard":
        target.discard(member)
    elif what == "update":
        target.update([member, MEMBERS[0], member])
    elif len(target):
        target.pop_at(int(member) % len(target))


@given(changes)
def test_content_matches_a_builtin_set(steps: list[tuple[str, bytes]]) -> None:
    found, model = IndexedSet(), set[bytes]()
    for what, member in steps:
        if what == "add":
            assert found.add(member) is (member not in model)
            model.add(member)
        elif what == "discard":
            assert found.discard(member) is (member in model)
            model.discard(member)
        elif what == "update":
            assert found.update([member, MEMBERS[0], member]) == len({member, MEMBERS[0]} - model)
            model |= {member, MEMBERS[0]}
        elif model:
            at = int(member) % len(found)
            expected = found.at(at)
            assert found.pop_at(at) == expected
            model.remove(expected)
        assert consistent(found)
        assert set(found) == model
        assert len(found) == len(model)
        assert all((member in found) is (member in model) for member in MEMBERS)


@given(changes)
def test_restored_set_behaves_like_the_original(steps: list[tuple[str, bytes]]) -> None:
    original = IndexedSet(MEMBERS[:5])
    for at, (what, member) in enumerate(steps):
        if at == len(steps) // 2:
            restored, copied = IndexedSet(original), original.copy()
            for later_what, later_member in steps[at:]:
                for indexed_set in (original, restored, copied):
                    change(indexed_set, later_what, later_member)
            assert list(restored) == list(copied) == list(original)
            assert restored == original == copied
            return
        change(original, what, member)


def test_a_copy_is_independent() -> None:
    original = IndexedSet([b"a", b"b"])
    copied = original.copy()
    copied.discard(b"a")
    copied.add(b"c")
    assert list(original) == [b"a", b"b"]
    assert consistent(original)
    assert consistent(copied)


def test_discard_moves_only_the_last_member() -> None:
    found = IndexedSet([b"a", b"b", b"c", b"d", b"b"])
    assert found.discard(b"b")
    assert list(found) == [b"a", b"d", b"c"]
    assert found.discard(b"c")
    assert list(found) == [b"a", b"d"]


def test_order_is_part_of_equality_and_sets_are_not_hashable() -> None:
    assert IndexedSet([b"a", b"b"]) != IndexedSet([b"b", b"a"])
    assert IndexedSet() != set()
    with pytest.raises(TypeError):
        hash(IndexedSet())


def test_at_beyond_the_end_raises() -> None:
    with pytest.raises(IndexError):
        IndexedSet([b"a"]).at(1)
