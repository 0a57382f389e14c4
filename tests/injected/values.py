"""A value such as a bug could store."""

from __future__ import annotations

from chaos.patches import inject
from raftkv.fast import ListValue
from raftkv.store.paged_table import PagedTable, make_row


class CorruptList(ListValue):
    """A list whose element is not a byte string."""

    def __init__(self):
        super().__init__([b"1"])

    def __iter__(self):
        return iter([1])


def lose_a_paged_row():
    """Drop the row of the element ``lost`` the first time that it is added to pages, without updating their digest."""
    add_row, pending = PagedTable._add_row, {b"lost"}

    def add_and_lose(table, number, name, payload):
        add_row(table, number, name, payload)
        if name in pending:
            pending.clear()
            table._by_order.remove([make_row(number, name, payload)])

    inject(PagedTable, "_add_row", add_and_lose)
