"""The read path: waits for the required consistency, then executes reads in batches."""

from raftkv.server.reads.gates import Gates
from raftkv.server.reads.long_reads import FIRST_RUN, NEVER_FORK, Finished, LongReads, Outcome, Suspended
from raftkv.server.reads.pacing import ReplyPacer
from raftkv.server.reads.reader import Readers

__all__ = ["FIRST_RUN", "NEVER_FORK", "Finished", "Gates", "LongReads", "Outcome", "Readers", "ReplyPacer", "Suspended"]
