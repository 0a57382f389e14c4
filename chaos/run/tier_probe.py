"""Observes and disturbs the disk tier of a node that a run starts.

The node runs with ``tier_shim.c`` preloaded, and calls :func:`instrument` before it starts. Both count into a
memory-mapped file, so the counts survive kills. Unlike ``INFO``, they tell the workloads' keys from the ballast, and
reads of the tier's files from reads of the engine's write buffer and cache.
"""

from __future__ import annotations

import ctypes
import mmap
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Final

from chaos.patches import Patch, inject
from chaos.workloads.tiering import BALLAST
from raftkv.store.cold import ColdStore
from raftkv.store.keyspace import Database
from raftkv.store.paged_list import PagedList
from raftkv.store.pages import Page

SHIM: Final = Path(__file__).with_name("tier_shim.c")
SETTINGS: Final = {"maxmemory": "2mb", "maxmemory_policy": "tier"}
"""Half of the ballast, which therefore displaces every idle value within about a second."""
COUNTS: Final = ("spilled", "loaded", "loaded_from_files", "slowed_reads", "slowed_writes")
"""The counts in ``results.json``. Loads count only for the keys of the chosen workloads, not for the ballast."""


class Counters(ctypes.Structure):
    """The memory that the test shares with a node. The shim uses the first four fields."""

    _fields_ = tuple(
        (name, ctypes.c_int64)
        for name in (
            "access_delay_us",
            "sync_delay_us",
            "slowed_reads",
            "slowed_writes",
            "spilled",
            "loaded",
            "loaded_from_files",
        )
    )


def _map(path: Path) -> Counters:
    with path.open("r+b") as file:
        return Counters.from_buffer(mmap.mmap(file.fileno(), 0))


class TierProbe:
    """The test's view of the tier in ``directory``. Its node needs :meth:`environment` and :data:`PATCH`."""

    def __init__(self, directory: Path, counters_file: Path) -> None:
        self._directory = directory.resolve()
        self._counters_file = counters_file.resolve()
        counters_file.write_bytes(bytes(Counters()))
        self.counters = _map(counters_file)

    def environment(self, library: Path, preloaded: str = "") -> dict[str, str]:
        """Return the variables that load the compiled shim, ahead of the libraries in ``preloaded``."""
        return {
            "LD_PRELOAD": f"{library} {preloaded}".strip(),
            "TIER_SHIM_ROOT": str(self._directory),
            "TIER_SHIM_COUNTERS": str(self._counters_file),
        }

    def delay(self, access_s: float, sync_s: float) -> None:
        """Add ``access_s`` to each read and write of the tier's files, and ``sync_s`` to each sync."""
        self.counters.access_delay_us = round(access_s * 1e6)
        self.counters.sync_delay_us = round(sync_s * 1e6)

    def flip_bits(self, rng: Random) -> int:
        """Flip one bit in each of the tier's table files, in place, and return the number of bits."""
        flipped = 0
        for path in sorted(self._directory.rglob("*.sst")):
            with suppress(FileNotFoundError), path.open("r+b", buffering=0) as file:  # compaction deletes files
                if size := os.fstat(file.fileno()).st_size:
                    offset = rng.randrange(size)
                    for byte in os.pread(file.fileno(), 1, offset):
                        flipped += os.pwrite(file.fileno(), bytes([byte ^ 1 << rng.randrange(8)]), offset)
        return flipped


def total_counts(probes: Sequence[TierProbe]) -> dict[str, int]:
    """Return the :data:`COUNTS` of all nodes so far."""
    return {name: sum(getattr(probe.counters, name) for probe in probes) for name in COUNTS}


def tier_check(counts: dict[str, int]) -> dict[str, Any]:
    """Return an entry of ``checks`` that is unknown unless the workloads read values from the tier's files."""
    note = (
        f"{counts['spilled']:,} values spilled; the workloads loaded {counts['loaded']:,}, "
        f"{counts['loaded_from_files']:,} of them from files"
    )
    if counts["slowed_reads"] or counts["slowed_writes"]:
        note += f"; {counts['slowed_reads']:,} reads and {counts['slowed_writes']:,} writes of the tier were slowed"
    if not counts["loaded_from_files"]:
        note += ", so tiering was not tested: run longer, and include register, append, set, queue or pipelines"
    return {
        "name": "tier",
        "about": "the workloads read cold values from the tier's files",
        "verdict": "ok" if counts["loaded_from_files"] else "unknown",
        "judged": None,
        "seconds": 0.0,
        "note": note,
    }


def instrument() -> None:
    """Make this process, a node, count the values and pages that it spills and loads."""
    counters = _map(Path(os.environ["TIER_SHIM_COUNTERS"]))
    thread_reads = ctypes.PyDLL(None).tier_shim_thread_reads
    thread_reads.restype = ctypes.c_int64
    write, read, install, read_page = ColdStore.write, ColdStore.read, Database.install, Page.read
    load_first = PagedList._load_first
    from_file: dict[int, bool] = {}
    """For each record, whether the batch in which it was last read touched a file."""

    def counting_write(self: ColdStore, values: Any) -> Any:
        stubs = write(self, values)
        counters.spilled += len(stubs)
        return stubs

    def noting_read(self: ColdStore, stubs: Any) -> Any:
        before = thread_reads()
        records = read(self, stubs)
        from_file.update(dict.fromkeys((stub.record for stub in stubs), thread_reads() > before))
        return records

    def counting_install(self: Database, key: bytes, stub: Any, value: Any) -> bool:
        installed = install(self, key, stub, value)
        if installed and not key.startswith(BALLAST.encode()):
            counters.loaded += 1
            counters.loaded_from_files += from_file.pop(stub.record, False)
        return installed

    def count_page(page: Page) -> None:
        if not isinstance(page.record, bytes):
            counters.loaded += 1
            counters.loaded_from_files += from_file.pop(page.record.record, False)

    def counting_read_page(self: Page) -> bytes:
        record = read_page(self)
        count_page(self)
        return record

    def counting_load_first(self: PagedList, count: int = 1) -> None:
        """A pop reads its pages in a batch. So does a snapshot, which must not count."""
        pages = self._pages[:count]
        load_first(self, count)
        for page in pages:
            count_page(page)

    inject(PagedList, "_load_first", counting_load_first)
    inject(Page, "read", counting_read_page)
    inject(ColdStore, "write", counting_write)
    inject(ColdStore, "read", noting_read)
    inject(Database, "install", counting_install)


PATCH: Final = Patch.of(instrument)
