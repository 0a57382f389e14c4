"""Checkers for TTLs, lists and hashes in eventual databases. They also detect lost writes on which all replicas agree.

A history does not show which writes a node had received. So a write that replaces or removes a value reads that value
in the same transaction, and the reply proves what was overwritten. An indeterminate operation may have replaced
anything.
"""

from __future__ import annotations

from chaos.checkers.eventual.hashes import check_hash
from chaos.checkers.eventual.lists import check_list
from chaos.checkers.eventual.ttls import check_ttl

__all__ = ["check_hash", "check_list", "check_ttl"]
