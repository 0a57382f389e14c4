"""File tests distinguish a missing file from one that cannot be examined."""

from __future__ import annotations

import pytest

from raftkv.util.paths import exists, is_dir, is_file

CHECKS = (exists, is_dir, is_file)


def test_files_directories_and_missing_paths(tmp_path):
    file = tmp_path / "file"
    file.touch()
    assert [check(file) for check in CHECKS] == [True, False, True]
    assert [check(tmp_path) for check in CHECKS] == [True, True, False]
    assert not any(check(path) for check in CHECKS for path in (tmp_path / "missing", file / "below"))


@pytest.mark.parametrize("check", CHECKS)
def test_other_errors_are_raised(tmp_path, check):
    with pytest.raises(OSError, match="File name too long"):
        check(tmp_path / ("x" * 300))
