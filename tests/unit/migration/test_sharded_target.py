"""Splitting the commands of a standalone Redis by slot."""

from raftkv.migration.live.sharded_target import within_slots
from raftkv.migration.mirror import Mirror, MirrorBatch


def test_keys_that_depend_on_another_slot_are_rewritten_and_the_rest_is_forwarded():
    mirror = Mirror(None, 0)
    for lines in (
        ["SADD a 1", "SADD b 2", "SADD {b}copy 3", "SET n 1"],
        ["SADD a 4", "SUNIONSTORE b a b", "SADD b 5", "SUNIONSTORE {b}copy b", "INCR n"],
    ):
        batch = MirrorBatch(0)
        for line in lines:
            mirror.run(0, line.encode().split(), 0, batch)
    split = within_slots(batch)
    assert [b" ".join(argv) for _, argv in split.steps] == [b"SADD a 4", b"INCR n"]
    assert split.rewrites == {(0, b"a"), (0, b"b"), (0, b"{b}copy")}  # every changed key that the union names
