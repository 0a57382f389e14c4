"""Bugs that let a tiered node outgrow its RAM, or keep a part of a refused request.

Apply one with ``Patch.of(function)``. Each imports only its own target, because the tests measure the node's
memory.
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
    from raftkv.machine import runner

    inject(runner, "admit_values", lambda _context, _argv: None)


def keep_stock_defaults():
    from raftkv.server.memory import BufferDefaults

    inject(BufferDefaults, "changes", lambda _self, _settings, _memory, _taken=0: {})


def keep_loaded_values_in_savepoints():
    from raftkv.store.database.undoing import UndoableTables

    def save_loaded(self, savepoint, key):
        if key not in (images := savepoint.keys_of(self)[0]):
            images.put(key, self.raw(key))
            images.set_deadline(key, self.expiries.get(key))

    inject(UndoableTables, "_save_key", save_loaded)


def keep_what_scripts_write():
    from raftkv.machine.machine import StateMachine

    inject(StateMachine, "_limit_writes", lambda _self: None)


def commit_refused_requests():
    from raftkv.store.database.savepoint import Savepoint

    inject(Savepoint, "roll_back", Savepoint.commit)
