"""Injected bugs that ``raftkv chaos`` must detect. They show that the checkers can fail, so that a valid result means
something.

Each bug is modelled on a real bug of a similar system. It replaces a method or a global of the product on every node
before the node starts (:attr:`chaos.cluster.Cluster.patches`), so the product needs no hook for it. If the product
changes so that a replacement no longer fits, the node exits immediately with an error.

Three well-known bugs are missing because raftkv detects them and halts before it can send a wrong reply. Each is
represented by a related bug:

- Truncating matching entries on a duplicate AppendEntries (the journal never truncates committed entries):
  ``compares-indices``.
- Forgetting a vote across a restart (two leaders of one term halt when they meet, and a log with decreasing terms is
  rejected): ``reads-before-replay``.
- Accepting a ReadIndex reply from another term (a deposed leader does not reply to ReadIndex requests):
  ``keeps-read-index``.
"""

from __future__ import annotations

from typing import Final

from chaos.patches import inject
from chaos.run.injected_bugs import eventual, features, keyspace, replication, transactions
from chaos.run.injected_bugs.bug import InjectedBug

__all__ = ["INJECTED_BUGS", "InjectedBug", "inject_bug"]

INJECTED_BUGS: Final = replication.BUGS | transactions.BUGS | keyspace.BUGS | eventual.BUGS | features.BUGS


def inject_bug(name: str) -> None:
    """Inject a bug into this process. Raise TypeError or AttributeError if the patched code has changed."""
    for owner, attribute, replacement in INJECTED_BUGS[name].replacements:
        inject(owner, attribute, replacement)
