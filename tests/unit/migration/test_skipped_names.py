"""The names in an import's report stay text."""

from raftkv.migration.live.importer import format_skipped


def test_control_characters_do_not_reach_the_terminal():
    skipped = {"module": {"count": 2, "names": ["é", "\x1b[2J\n"]}}
    assert [*format_skipped(skipped)] == [r"LEFT OUT 2 x module: é, '\x1b[2J\n'"]
