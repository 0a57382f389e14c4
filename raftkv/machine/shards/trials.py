"""Makes the commit of a prepared part repeat its trial, whatever has happened on the shard in between.

Locks protect the part's keys, and the catalog keeps its hooks, functions and indexes. A :class:`Trial` holds the rest.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial

import msgspec

from raftkv.access.scripts import unwrap_script
from raftkv.commands.registry import Argv, Context
from raftkv.commands.scripts.locks import LOCK_SCRIPTS
from raftkv.commands.scripts.runtime import UNCHECKED_CODE_BYTES_MAX, digest_of
from raftkv.commands.unlocked_reads import UnlockedReads
from raftkv.machine.growth import GrowthLimit
from raftkv.machine.shards.directory import Natural, Slot
from raftkv.machine.shards.transaction_orders import TransactionId
from raftkv.store.jobs import JobLimits


class Trial(msgspec.Struct, array_like=True):
    """What a part has depended on when it was tried, besides its keys."""

    id: TransactionId
    limits: JobLimits | None
    free_bytes: int | None
    """With ``limits``, what determines its memory budget."""
    reads: dict[bytes, list[bytes]] = {}
    slots: list[Slot] = []
    reverts: bool = False
    """These three are the content of its :class:`UnlockedReads`."""
    reply_bytes: Natural = 0

    @property
    def kept_bytes(self) -> int:
        return self.reply_bytes + sum(len(result) for results in self.reads.values() for result in results)

    def forget_replies(self) -> None:
        """Drop the replies of commands. They are repeated in order, so those of a skipped command would go to the next."""
        self.reads = {name: results for name, results in self.reads.items() if not name.isupper()}


@contextmanager
def limits_of(trial: Trial, context: Context, growth: GrowthLimit) -> Iterator[None]:
    """Give a part the limits of its trial. What the entry has added before it does not count against it."""
    keyspace = context.keyspace
    limits, ceiling, added, pinned = keyspace.job_limits, growth.ceiling, context.added_bytes, context.pinned_bytes
    keyspace.job_limits, context.added_bytes, context.pinned_bytes = trial.limits, 0, 0
    context.pinned_keys.clear()
    growth.ceiling = None if trial.free_bytes is None else growth.grown + trial.free_bytes
    try:
        yield
    finally:
        keyspace.job_limits, growth.ceiling = limits, ceiling
        context.added_bytes += added
        context.pinned_bytes += pinned
        if ceiling is None:
            growth.set_ceiling(None)


@contextmanager
def reads_of(trial: Trial, context: Context, commands: Sequence[Argv]) -> Iterator[Sequence[Argv]]:
    """Record or repeat the unlocked reads of a part, and yield the commands to run."""
    reads = context.unlocked_reads = UnlockedReads(trial.reads, trial.slots)
    try:
        yield [*_with_same_scripts(context.keyspace.library.scripts, reads, commands)]
    finally:
        context.unlocked_reads, trial.slots = None, sorted(reads.slots)
        trial.reverts = reads.reverts or any(argv[0].upper() == b"HISTORY.REVERT" for argv in commands)


def _with_same_scripts(cache: dict[bytes, bytes], reads: UnlockedReads, commands: Sequence[Argv]) -> Iterator[Argv]:
    """Replace each EVALSHA whose script has entered or left the cache since the trial, or that an EVAL may evict."""
    sent, texts = {*LOCK_SCRIPTS}, dict[bytes, bytes | None]()
    for argv in commands:
        script = unwrap_script(argv)
        name = script[0].upper() if len(script) > 1 else b""
        if name == b"EVAL":
            sent.add(digest_of(script[1]))
        elif name in {b"EVALSHA", b"EVALSHA_RO"} and (digest := script[1].lower()) not in sent:
            if digest not in texts:
                texts[digest] = reads.read(digest, partial(cache.get, digest))
            text = texts[digest]
            is_charged = len(text or b"") > UNCHECKED_CODE_BYTES_MAX  # as EVAL, which the trial must then be too
            if is_charged or text != cache.get(digest) or len(sent) > len(LOCK_SCRIPTS):
                head = [name, b""] if text is None else [name.replace(b"SHA", b""), text]
                yield [*argv[: -len(script)], *head, *script[2:]]
                continue
        yield argv
