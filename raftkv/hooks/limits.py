"""The limits of hooks, besides those on their work (:mod:`raftkv.work`).

They decide which writes succeed, so changing one needs a new cluster version.
"""

from __future__ import annotations

from typing import Final

DEPTH_MAX: Final = 8
"""The most AFTER hooks in a row that each set off the next."""
VALUE_BYTES_MAX: Final = 1024 * 1024
"""The largest string or JSON text that a checked key can hold."""
ELEMENTS_MAX: Final = 10_000
"""The largest collection that a checked key can hold, because every write checks all of it."""
