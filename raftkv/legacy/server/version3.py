"""Releases that did not record how far they had applied the log."""

from raftkv.consensus.repair.apply_recovery import ApplyRecovery
from raftkv.legacy import replaces


@replaces(ApplyRecovery._unrecorded_apply)
def _unrecorded_apply(*_args: object) -> str:
    return "an older release may have applied it"
