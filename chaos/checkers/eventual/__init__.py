"""Checkers for TTLs, lists and hashes in eventual databases. Besides divergence between replicas, they detect writes
that every replica has lost.

To call a write lost, a checker must know that no other write overwrote it, but a history does not show which writes a
node had received. So whenever a test client replaces or removes a value, it also reads the old value in the same
transaction. The reply proves what was overwritten. An indeterminate operation may have replaced anything.
"""

from __future__ import annotations

from chaos.checkers.eventual.hashes import check_hash
from chaos.checkers.eventual.lists import check_list
from chaos.checkers.eventual.ttls import check_ttl

__all__ = ["check_hash", "check_list", "check_ttl"]
