"""The client's table of commands is generated from the declarations."""

from __future__ import annotations

from raftkv.server.commands.client_table import TARGET, render
from raftkv.server.commands.docs import load_all


def test_the_table_is_up_to_date():
    assert TARGET.read_text(encoding="utf-8") == render(load_all()), "run python -m raftkv.server.commands.client_table"
