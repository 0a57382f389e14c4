"""Bugs that let a tiered node outgrow its RAM. Apply one with ``Patch.of(function)``.

Each imports only its own target, because the tests measure the node's memory.
"""

from __future__ import annotations

from chaos.patches import inject


def build_indexes_beyond_maxmemory():
    from raftkv.server.memory.budget import MemoryBudget

    inject(MemoryBudget, "may_build", lambda _self, _is_new: True)


def record_baselines_beyond_maxmemory():
    from raftkv.history.state import History

    inject(History, "_is_paused", False)


def keep_loaded_values():
    from raftkv.store.database import loads

    inject(loads, "ALLOWANCE_BYTES", 1 << 60)


def log_every_command():
    from raftkv.server.writes import forwarding

    inject(forwarding, "screen_cold_values", lambda request, _machine: [request])


def keep_default_output_limit():
    from raftkv.server import node

    inject(node, "with_tiered_output_limit", lambda settings, _available: settings)


def copy_cold_values_in_dry_runs():
    from raftkv.hooks.dry_run import Copies

    kept = []
    inject(Copies, "add", lambda self, keys: kept.extend(self._source[db].raw(key) for (db, key), _ in keys))
