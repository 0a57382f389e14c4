"""Names the keys in which a live import keeps its state, so that they can be told from an application's."""

from typing import Final

IMPORT_PREFIX: Final = b"raftkv:import:"


def is_import_key(key: bytes) -> bool:
    return key.removeprefix(b"{").startswith(IMPORT_PREFIX)  # on shards, the name is a hash tag
