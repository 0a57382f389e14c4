"""Gives every forked child read access to the node's cold values (:mod:`persistence.tier_channel`)."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from persistence.tier import RocksEngine
from persistence.tier_channel import ChannelEngine, serve
from raftkv.server.memory import release_free_memory
from raftkv.store.cold import ColdStore
from raftkv.util import forked


def share_with_children(store: ColdStore, engine: RocksEngine) -> Callable[[], None]:
    """Let children that are forked from now on read ``store``, and return a function that stops this.

    Closing the engine fails the children that still read it; ``engine.is_held`` tells whether there are any.
    """

    def lend() -> forked.Loan:
        release_free_memory()  # or the child would keep the pages that spilled values have left
        channel = serve(engine, lambda error: store.on_failure(error))  # noqa: PLW0108 -- the hook may be replaced

        def enter_child() -> None:
            # This closure keeps the inherited engine alive. Finalizing it would wait for threads that do not exist.
            store.engine, store.read_ahead = channel, channel.read_ahead
            store.pager.defers = False  # a child can wait
            store.on_failure = partial(_exit_child, channel)

        return forked.Loan(channel.connection.fileno(), enter_child, channel.connection.close)

    forked.lenders.append(lend)
    return partial(forked.lenders.remove, lend)


def _exit_child(channel: ChannelEngine, error: OSError) -> NoReturn:
    """Exit at once, so that no caller can mistake a failed read for a value that cannot be serialized."""
    if error.errno == errno.EIO:
        channel.report_damage()
    os._exit(error.errno or forked.STATUS_OTHER)
