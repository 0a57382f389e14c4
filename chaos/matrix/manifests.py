"""The crash matrix scenario for the manifest, whose presence says that a backup of all shards is complete."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path
from typing import Final

from chaos.matrix.cells import DataLossError, Verdict
from chaos.matrix.faults import CellDisk
from raftkv.offline.manifest import FORMAT_VERSION, MANIFEST, Manifest, Part, encode_manifest, write_manifest
from raftkv.store.slots import SLOTS

FOLDER: Final = Path("data/backup")
PATH: Final = str(FOLDER / MANIFEST)
CONTENT: Final = Manifest(FORMAT_VERSION, (Part(0, "shard-0.backup", "c1", 7, 1, ((0, SLOTS - 1),)),))


class ManifestScenario:
    """Writes a manifest, which must afterwards be either whole or, unless it was acknowledged, absent."""

    def __init__(self) -> None:
        self.written = False

    def prepare(self, disk: CellDisk) -> None:
        disk.make_dir(str(FOLDER))

    def run(self, disk: CellDisk) -> None:
        write_manifest(FOLDER, CONTENT, disk)
        self.written = True

    def open(self, disk: CellDisk) -> None:
        """Do nothing, because a backup has no recovery: an incomplete one is taken again."""

    def verify(self, disk: CellDisk, *, damaged: bool) -> Verdict:
        if not disk.exists(PATH):
            if self.written:
                raise DataLossError("the manifest of a completed backup is missing")
            return "survived"
        with closing(disk.open_read(PATH)) as file:
            if file.pread(file.size(), 0) != encode_manifest(CONTENT) and not damaged:
                raise DataLossError("the manifest is incomplete")
        return "survived"
