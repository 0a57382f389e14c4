"""The digest of a hash, set or sorted set was that of its sorted elements, however large it was."""

from raftkv.legacy import replaces
from raftkv.store import digest
from raftkv.store.keyspace import Keyspace


@replaces(digest.has_summed_digests)
def _has_summed_digests(_keyspace: Keyspace) -> bool:
    return False
