"""Observes the work of commands that no script pays for."""

from contextlib import contextmanager
from unittest.mock import patch

from raftkv.work import WorkBudget


@contextmanager
def metered():
    """Collect the budgets that commands open inside the block."""
    budgets, create = [], WorkBudget.__init__

    def record(work, limit, ctx):
        create(work, limit, ctx)
        if ctx is not None:
            budgets.append(work)

    with patch.object(WorkBudget, "__init__", record):
        yield budgets
