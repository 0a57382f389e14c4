"""Writes generated tables into a Markdown document, between two marker comments."""

from __future__ import annotations

from pathlib import Path


class MarkedRegion:
    """The region of a document between ``<!-- name: begin -->`` and ``<!-- name: end -->``."""

    def __init__(self, document: Path, name: str) -> None:
        """Locate the region. Raises ValueError if the document is unreadable or lacks the markers."""
        self._document = document
        self._begin, self._end = f"<!-- {name}: begin -->", f"<!-- {name}: end -->"
        try:
            text = document.read_text("utf-8")
        except (OSError, UnicodeDecodeError) as error:
            raise ValueError(str(error)) from error
        if self._begin not in text or self._end not in text[text.index(self._begin) :]:
            raise ValueError(f"{document} has no markers for the table: add the lines {self._begin} and {self._end}")

    def write(self, table: str) -> None:
        """Replace the region's content with ``table``."""
        text = self._document.read_text("utf-8")
        begin, end = text.index(self._begin) + len(self._begin), text.index(self._end)
        self._document.write_text(f"{text[:begin]}\n{table}\n{text[end:]}", "utf-8")
