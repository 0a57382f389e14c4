"""Builds HTML as an element tree. All text is escaped during serialization, so no caller can forget to escape it."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final, TypeAlias
from xml.etree.ElementTree import Element, tostring

Node: TypeAlias = "Element | str | None"
"""A child of an element. None is skipped, as in ``element("p", warning if late else None)``."""

_INVISIBLE: Final = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u00ad\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ufeff\ufff9-\ufffb\ufffe\uffff\ud800-\udfff]"
)
"""Characters that are invalid in HTML, invisible, or change the text direction. Joiners are kept: some languages need
them.
"""


def element(tag: str, *children: Node | Iterable[Node], **attributes: str | float) -> Element:
    """Create an element, as in ``element("a", "text", href="x", class_="y")``.

    In attribute names, a trailing underscore is dropped and other underscores become hyphens.
    """
    result = Element(
        tag, {name.rstrip("_").replace("_", "-"): visible(str(value)) for name, value in attributes.items()}
    )
    for child in children:
        for node in (child,) if child is None or isinstance(child, str | Element) else child:
            _append(result, node)
    return result


def html(root: Element) -> str:
    """Serialize the tree as an HTML document."""
    return "<!DOCTYPE html>\n" + tostring(root, encoding="unicode", method="html") + "\n"


def visible(text: str) -> str:
    """Replace each invisible character in ``text`` with a visible escape sequence."""
    return _INVISIBLE.sub(lambda found: _escape(ord(found[0])), text)


def _escape(code: int) -> str:
    return f"\\x{code:02x}" if code < 0x100 else f"\\u{code:04x}"


def _append(parent: Element, node: Node) -> None:
    if isinstance(node, Element):
        parent.append(node)
    elif node:
        text = visible(node)
        if len(parent):
            parent[-1].tail = (parent[-1].tail or "") + text
        else:
            parent.text = (parent.text or "") + text
