"""A pipeline in a session ran to its end, even if its replies then had to be dropped."""

from raftkv.legacy import replaces
from raftkv.machine import machine


@replaces(machine._pipeline_cut)
def _no_cut(_context: object, _sent_max: int) -> int:
    return 0
