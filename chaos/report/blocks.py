"""The building blocks of the report's pages: sections, notes and tables."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final
from xml.etree.ElementTree import Element

from chaos.report.formatting import format_number
from chaos.report.markup import Node, element

ROWS_MAX: Final = 200
"""The maximum number of rows in a table. A note below the table gives the number of omitted rows."""


def section(title: str, *content: Node | Iterable[Node]) -> Element:
    return element("section", element("h2", title), *content)


def note(text: str) -> Element:
    return element("p", text, class_="note")


def table(headings: Sequence[str], rows: Sequence[Sequence[Node]], figures: str = "") -> Element:
    """Build a table. ``figures`` has one letter per column: ``f`` for numbers, ``t`` for long text, anything else for
    short text.
    """
    kinds = [{"f": "figure", "t": "text"}.get(item, "") for item in figures.ljust(len(headings))]
    head = element(
        "tr", (element("th", text, class_=kind, scope="col") for text, kind in zip(headings, kinds, strict=True))
    )
    body = [
        element("tr", (element("td", cell, class_=kind) for cell, kind in zip(row, kinds, strict=True)))
        for row in rows[:ROWS_MAX]
    ]
    more = note(f"and {format_number(len(rows) - ROWS_MAX)} more") if len(rows) > ROWS_MAX else None
    return element(
        "div", element("table", element("thead", head), element("tbody", body)), more, class_="wide", tabindex="0"
    )


def collapsible(title: str, *content: Node) -> Element:
    return element("details", element("summary", title), *content)
