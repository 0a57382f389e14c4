"""One numbered database, which maps keys to typed values.

:class:`Database` is one object, so that the hot path makes no extra calls. Its code is a chain of classes, each of which
uses only those before it:

* :mod:`.tables` holds the key tables and the indexes derived from them;
* :mod:`.sharing` lets databases have data in common, and copies it before a write;
* :mod:`.tiering` moves values to disk and back;
* :mod:`.undoing` saves keys in the open savepoint, and restores them;
* :mod:`.reads` looks keys up, and hides those that have expired;
* :mod:`.writes` changes keys, and reports each change;
* :mod:`.fast_path` lends the tables to :mod:`raftkv.fast`.

A database is 16384 small tables (:class:`raftkv.fast.KeyTable`), one per hash slot, rather than one large table, for four reasons:

* a table is rebuilt all at once when it grows, which for millions of keys would be a long pause;
* SCAN needs a cursor that stays valid after any change and on any node, and the slot number is the basis of one;
* CLUSTER COUNTKEYSINSLOT and GETKEYSINSLOT need only one lookup;
* the state digest is cached per slot, so only changed slots are rehashed.

Every lookup compares the key's deadline with :attr:`KeyspaceContext.now_ms`, which the state machine sets from the
timestamp of the entry that it applies or the read that it serves. An expired key becomes invisible immediately. It is
removed later during apply (:mod:`raftkv.machine.expiry`), at the same log entry on every replica. A lookup that finds
an expired key records the deadline in :attr:`KeyspaceContext.observed_expiry_ms`, because a read's clock may be ahead
of the log's.

Hash fields expire in the same way (:mod:`raftkv.store.expiring_hash`). A hash whose fields have all expired counts as an
expired key.

A slot's table may hold the stub of a value that is on disk (:mod:`raftkv.store.cold`). Only :meth:`Database.stored`,
:meth:`Database.get_or_stub` and :meth:`Database.bucket` return stubs. All other lookups read the value.

Iteration always follows insertion order, never hash order, so all replicas give the same replies.
"""

from raftkv.store.database.context import KeyspaceContext
from raftkv.store.database.fast_path import Database

__all__ = ["Database", "KeyspaceContext"]
