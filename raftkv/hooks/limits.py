"""The limits on the work of hooks, in the steps of scripts (about 10 ns each).

They decide which writes succeed, so changing one needs a new cluster version.
"""

from __future__ import annotations

from typing import Final

from raftkv.errors import LimitError
from raftkv.hooks.hook import RejectedError

CALL_STEPS_MAX: Final = 1_000_000
"""A Lua function is stopped after this many steps."""
CHAIN_STEPS_MAX: Final = 1_000_000
"""A chain is an AFTER hook and all those that its writes set off. One with a loop ends after this many steps."""
DEPTH_MAX: Final = 8
"""The most AFTER hooks in a row that each set off the next."""
COMMAND_STEPS_MAX: Final = 100_000_000
"""No further hook starts for a command after this many steps, however many keys it writes."""
VALUE_BYTES_MAX: Final = 1024 * 1024
"""The largest string or JSON text that a checked key can hold."""
ELEMENTS_MAX: Final = 10_000
"""The largest collection that a checked key can hold, because every write checks all of it."""


class Budget:
    """Counts the steps that the hooks of one command have spent."""

    __slots__ = ("spent",)

    def __init__(self) -> None:
        self.spent = 0

    def admit(self, steps: int) -> None:
        """Count work that is about to be done. Raises LimitError if it does not fit."""
        if self.spent + steps > COMMAND_STEPS_MAX:
            raise LimitError(
                f"the hooks of this command need more than {COMMAND_STEPS_MAX} steps; write fewer or smaller keys at "
                "once, or make the hooks cheaper",
                code=RejectedError.code,
            )
        self.spent += steps
