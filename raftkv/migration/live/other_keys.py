"""Finds the keys of a cluster that a live import will not remove, although Redis does not have them.

They may be an application's, so an import never deletes them. But they may also be left from a trial import.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import islice
from typing import Final

from raftkv.admin.endpoint import Endpoint
from raftkv.client import RaftKV
from raftkv.errors import AuthError
from raftkv.migration.mirror import KeyRef
from raftkv.protocol.decoder import ResponseError
from raftkv.store.import_keys import is_import_key

_EXAMPLES: Final = 3
_EXAMPLE_BYTES: Final = 200


def databases_with_keys(node: Endpoint) -> set[int]:
    """Return the databases in which the node's cluster or shard has keys. Raises RaftKVError or OSError."""
    with node.connect(node.timeout_s) as connection:
        info = connection.request("INFO", "keyspace")
    assert isinstance(info, bytes)
    return {*map(int, re.findall(rb"(?m)^db(\d+):", info))}


def describe_other_keys(
    client_of: Callable[[int], RaftKV[bytes]], databases: Iterable[int], is_imported: Callable[[KeyRef], bool]
) -> Iterator[str]:
    """Yield a warning for each of ``databases`` that has keys which the import neither writes nor removes."""
    for number in sorted(databases):
        keys = client_of(number).scan_iter(count=20_000)
        others = (key for key in keys if not is_import_key(key) and not is_imported((number, key)))
        try:
            names = [*map(_quoted, islice(others, _EXAMPLES))]
        except (AuthError, ResponseError) as error:
            yield f"cannot check whether database {number} has keys that Redis does not: {error.message}"
            continue
        if names:
            yield (
                f"database {number} has keys that Redis does not, such as {', '.join(names)}, and they will stay. If "
                "they are from a trial import: stop this import, then flush that database, then import again"
            )


def _quoted(key: bytes) -> str:
    return repr(key[:_EXAMPLE_BYTES])[1:] + ("..." if len(key) > _EXAMPLE_BYTES else "")
