"""Wanted modules are imported beside the event loop, and never across a fork."""

import os
import sys

import pytest

from raftkv.documents.document import Document
from raftkv.util import forked, preload


@pytest.fixture(autouse=True)
def nothing_wanted(monkeypatch):
    monkeypatch.setattr(preload, "wanted", set())


def test_a_loaded_document_asks_for_the_parser_of_paths():
    Document.unpack(b"t1")
    assert preload.wanted == {"raftkv.documents.syntax"}


def test_a_child_finds_a_started_import_complete(tmp_path, monkeypatch):
    (tmp_path / "slow_library.py").write_text("import time; time.sleep(0.1); is_complete = True")
    monkeypatch.syspath_prepend(tmp_path)
    preload.wanted.update(["slow_library", "missing_library"])
    preload.start_imports()
    child = forked.start("the check", lambda: sys.modules["slow_library"].is_complete)
    assert os.waitpid(child, 0) == (child, 0)
