"""A logged command finished the build of an index however many keys its database had."""

from __future__ import annotations

from raftkv.commands.index_builds import refuse_long_build
from raftkv.legacy import replaces


@replaces(refuse_long_build)
def _never(*_args: object) -> None:
    pass
