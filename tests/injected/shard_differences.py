"""Bugs that make shards differ from an unsharded node."""

from __future__ import annotations

from pathlib import Path

from chaos.patches import inject
from raftkv.hooks.failures import FailureLog
from raftkv.machine.events import KeyspaceNotifier
from raftkv.server.context import ServerContext
from raftkv.server.plugins.call import Attempt
from raftkv.server.shards.transactions import calls, replies
from raftkv.server.shards.transactions.coordinator import TransactionCoordinator
from raftkv.server.watch.past import PastReader
from raftkv.store.keyspace import Database


def differ_on_request(switch):
    """Add bugs that are active while the file ``switch`` holds their name, so that one cluster serves all tests."""
    path = Path(switch)

    def add(name, owner, attribute, wrong):
        right = getattr(owner, attribute)

        def either(*args, **kwargs):
            is_active = path.exists() and path.read_text() == name
            return wrong(right, *args, **kwargs) if is_active else right(*args, **kwargs)

        inject(owner, attribute, either)

    def refuse_rename(resolve, resolver, database, argv):
        if argv[0] == b"RENAME":
            raise calls.UnsupportedError("RENAME cannot span shards; nothing was done")
        return resolve(resolver, database, argv)

    def notify_twice(end, *args):
        end(*args)
        end(*args)

    def expire_late(set_expiry, database, key, at_ms):
        set_expiry(database, key, at_ms + 1)

    def ignore_conflicts(as_run, coordinator, attempt, argv):
        return as_run(coordinator, attempt, [*argv, b"THEIRS"] if argv[0] == b"BRANCH.MERGE" else argv)

    add("reply", replies, "assemble", lambda assemble, *args: assemble(*args).replace(b"$1\r\n1\r\n", b"$1\r\n2\r\n"))
    add("refusal", calls.Resolver, "resolve", refuse_rename)
    add("deadline", Database, "set_expiry", expire_late)
    add("event", KeyspaceNotifier, "end", notify_twice)
    add("plugin", Attempt, "_submit", lambda submit, call, writes, reply: submit(call, writes[:1], reply))
    add("merge", TransactionCoordinator, "_branch_command", ignore_conflicts)
    add("rollback", PastReader, "_index_at", lambda index_at, past, _time, now, last: index_at(past, now, now, last))
    add("name", ServerContext, "resolve_database", lambda _right, _context, name: b"0" if name == b"named" else name)
    add("hook error", FailureLog, "add", lambda *_: None)
