"""The model behind ``directory_machine``: a node's use of its data directory, and the guarantees that it expects.

Every log change is numbered. After a crash, the log must be in the state after the last acknowledged change or a later
one, and each snapshot must hold the state at its index. The log and snapshots together must contain all acknowledged
data, or else the node must refuse to start and name the damage.

``history`` holds the entries that the cluster has committed, and is never truncated. The node may be ahead of it, with
entries that are later committed or truncated, or behind it, catching up from entries or a snapshot transfer.
"""

from __future__ import annotations

import copy
import hashlib
from contextlib import contextmanager
from random import Random

from chaos.disk import Killed, PowerCut, ProcessCrash
from chaos.matrix.cells import DataLossError
from chaos.matrix.faults import CellDisk
from chaos.matrix.logs import PreparingLog, state_of
from persistence.directory import DataDirectory
from persistence.errors import DirectoryError, IdentityError, LogFailedError
from persistence.reserve import Reserve
from persistence.segment import segment_number
from persistence.snapshot_file import NAME, index_and_term
from persistence.snapshots import SnapshotStore
from persistence.spares import SPARES_MAX
from raftkv.consensus.repair.integrity import UnsoundError, check_intact, open_intact_log
from raftkv.consensus.snapshots.manager import NO_OP, continues_from

PATH = "data/n1"
KEEP = 2
SEGMENT_BYTES = 8192
RESERVE_BYTES = 3000
ATTEMPTS = 8
"""The maximum number of consecutive start attempts. A fault may interrupt one or two of them."""
EMPTY = ((), (0, None))


class OpenDirectory:
    """A data directory opened in the same order as the server's startup, but without a server."""

    def __init__(self, disk, options, reserve_bytes, disk_id):
        self.disk = disk
        self.directory = DataDirectory.open(PATH, node_id="n1", cluster_id="c1", new_disk_id=disk_id, files=disk)
        reserve = Reserve(PATH, reserve_bytes, disk)
        self.log = open_intact_log(
            self.directory, lambda: PreparingLog.open(self.directory.log_path, options, disk, reserve)
        )
        self.directory.begin_log(self.log.salt)
        self.store = SnapshotStore(self.directory.snapshot_path, disk, KEEP)
        self.content = b""
        self.snapshot = self.store.load_newest(self._load)
        check_intact(self.log, self.base, self.store)
        reserve.allocate()

    def _load(self, pieces):
        self.content = b"".join(pieces)

    @property
    def base(self):
        """The index of the newest valid snapshot, or 0 if there is none."""
        return self.snapshot.index if self.snapshot else 0

    def write_snapshot(self, meta, content, ending="commit"):
        """Write a local snapshot. On an OSError, discard the partial file as the parent process would, and re-raise."""
        try:
            writer = self.store.begin(meta, level=1)
            for start in range(0, len(content), 700):
                writer.write(content[start : start + 700])
            if ending == "commit":
                self.snapshot = writer.commit()
            elif ending == "abort":
                writer.abort()
        finally:
            self.store.discard(meta)

    def close(self):
        """Close the log and directory. A failure is recorded in ``log.failed`` rather than raised."""
        self.log.close()
        self.directory.close()


class NodeModel:
    """The model of one node across restarts. The node restarts immediately after each fault."""

    # -- starts and crashes
    def create(self, options, reserve_bytes):
        """Create an empty disk and model."""
        self.disk = CellDisk("machine")
        self.options = options
        self.reserve_bytes = reserve_bytes
        self.survival, self.seed = "random", 0
        self.history = []
        self.digests = [b"start"]
        self.disks = 1
        self.disk_id = "disk1"
        self.forget()

    def forget(self):
        """Reset the model to that of an empty disk."""
        self.states = [EMPTY]
        self.vouched = self.synced = 0
        """Positions in ``states``: the newest that a later sync round proves durable, and the newest synced."""
        self.opened_at = 0
        self.promised = EMPTY[1]
        self.known = {}
        """The content of every snapshot ever completed on this disk, by file name."""
        self.certain = set()
        """The names of the snapshots that must survive any crash."""
        self.corrupted = set()
        """The names of the snapshots with a flipped bit."""
        self.sending = self.incoming = None
        self.spoiled = self.begun = False
        self.received = b""

    @contextmanager
    def restart_on_crash(self):
        """Restart the node if the enclosed code crashes or the log fails."""
        try:
            yield
        except ProcessCrash as end:
            self.end(end)
        except LogFailedError:
            self.disk.kill()
            self.start(self.number(self.log.durable_sequence))

    def end(self, end):
        self.watch()
        floor = self.number(self.log.durable_sequence)
        if isinstance(end, PowerCut):
            floor = self.number(self.log.synced_sequence)
            self.disk.power_cut(self.seed, self.survival)
        else:
            self.disk.kill()
        self.start(floor)

    def open(self, disk):
        """Open the data directory on ``disk``."""
        return OpenDirectory(disk, self.options, self.reserve_bytes, f"disk{self.disks}")

    def start(self, floor):
        """Restart until a start succeeds. The log must be in state ``floor`` or later. Raises DataLossError."""
        self.spoiled = True  # a partial transfer is not synced, so it may be corrupt now
        for _ in range(ATTEMPTS):
            try:
                owner = self.open(self.disk)
            except PowerCut:
                floor = min(floor, self.synced)
                self.disk.power_cut(self.seed, self.survival)
            except ProcessCrash:
                self.disk.kill()
            except IdentityError as error:
                raise DataLossError(f"the identity: {error}") from error
            except UnsoundError as error:
                self.disk.kill()
                self.check_refusal_justified(error, floor)
                self.set_aside_and_start()
                return
            except (OSError, DirectoryError):
                self.disk.kill()
            else:
                self.check_recovered(owner, floor)
                self.adopt(owner)
                return
        raise DataLossError(f"it does not start in {ATTEMPTS} attempts")

    def check_refusal_justified(self, error, floor):
        """Check that a refusal to start is justified: a damaged snapshot held data that exists nowhere else."""
        if not self.corrupted or all(self.can_serve(state) for state in self.states[floor:]):
            raise DataLossError(f"it refuses to serve, and nothing that it needs is damaged: {error}") from error
        if not any(name in str(error) for name in self.corrupted):
            raise DataLossError(f"the damage is not named: {error}") from error

    def can_serve(self, state):
        """Return whether a log in ``state`` and the valid snapshots together cover all entries."""
        covered = max((index_and_term(name)[0] for name in self.valid), default=0)
        entries = state[0]
        if entries and entries[0][1] > max(covered - 1, 1):
            return False
        return max((index_and_term(name)[0] for name in self.corrupted), default=0) <= max(
            covered, entries[-1][1] if entries else 0
        )

    @property
    def valid(self):
        return self.certain - self.corrupted

    def check_recovered(self, owner, floor):
        """Check the recovered directory against the model. Raises DataLossError."""
        if owner.directory.disk_id != self.disk_id:
            raise DataLossError(f"it is {owner.directory.disk_id}, and was {self.disk_id}")
        found = state_of(owner.log)
        if found not in self.states[floor:]:
            where = [number for number, state in enumerate(self.states) if state == found]
            raise DataLossError(
                f"the log is in state {where or 'none'} of {len(self.states)}, {floor} was acknowledged"
            )
        self.check_hard_state(found[1])
        self.check_snapshots(owner)
        if found[0] and found[0][0][1] > max(owner.base - 1, 1):
            raise DataLossError(f"the log begins at {found[0][0][1]}, the snapshot ends at {owner.base}")
        self.check_files(owner)

    def check_hard_state(self, found):
        term, vote = self.promised
        if found[0] < term or (found[0] == term and vote not in (None, found[1])):
            raise DataLossError(f"term and vote were {self.promised}, and went back to {found}")

    def check_snapshots(self, owner):
        newest = max(self.valid, default="")
        name = owner.snapshot.name if owner.snapshot else ""
        if name < newest:
            raise DataLossError(
                f"snapshot {newest} was published, the newest is {name or 'none'}: {owner.store.damaged}"
            )
        if name and owner.content != self.known.get(name):
            raise DataLossError(f"snapshot {name} differs from what was written")
        unsound = {item for item in owner.store.damaged if item not in self.corrupted}
        if unsound:
            raise DataLossError(f"{unsound} got its name before it was complete")
        for item, reason in owner.store.damaged.items():
            if f"{owner.directory.snapshot_path}/{item} is damaged at offset " not in reason:
                raise DataLossError(f"the damage is not named: {reason}")

    def check_files(self, owner):
        """Check that no unneeded files are left. Raises DataLossError."""
        disk, store = owner.disk, owner.store
        names = disk.listdir(owner.directory.log_path)
        left = [name for name in names if name.endswith(".prep")]
        left += [name for name in names if name.endswith(".spare")][SPARES_MAX:]
        left += [name for name in names if segment_number(name) is not None][: -owner.log.segment_count]
        names = disk.listdir(owner.directory.snapshot_path)
        useful = [
            name
            for name in store.parts()
            if not owner.base or index_and_term(name) > index_and_term(owner.snapshot.name)
        ]
        left += [name for name in names if NAME.fullmatch(name) is None and name not in useful[-1:]]
        left += sorted(name for name in names if NAME.fullmatch(name) and name not in store.damaged)[:-KEEP]
        there = {"identity", "lock", "log", "snapshots", "reserve"}
        left += [name for name in disk.listdir(PATH) if name not in there and not name.startswith("damaged-")]
        if left:
            raise DataLossError(f"{', '.join(left)} is left behind")

    def adopt(self, owner):
        """Check that the recovered state is durable, and continue from it."""
        self.disk.journal.clear()
        disk_copy = copy.deepcopy(self.disk)
        disk_copy.power_cut(0, "nothing")
        again = self.open(disk_copy)
        if state_of(again.log) != state_of(owner.log) or again.snapshot != owner.snapshot:
            raise DataLossError("the recovered state was not durable")
        self.owner, self.log = owner, owner.log
        self.states.append(state_of(owner.log))
        self.opened_at = self.synced = len(self.states) - 1
        self.begun = False
        self.promised = tuple(self.log.hard_state)
        names = self.disk.listdir(owner.directory.snapshot_path)
        self.certain = {name for name in names if name in self.known}
        self.incoming, self.received = None, b""
        self.align()

    def align(self):
        """Reset the log if it does not continue from the snapshot, as the Raft engine does."""
        snapshot = self.owner.snapshot
        if snapshot is not None and not continues_from(self.log, snapshot.meta):
            hard = self.states[-1][1]
            self.log.clear()
            self.note(((), hard))
            self.add(snapshot.index - 1, snapshot.term, NO_OP)
            self.add(snapshot.index, snapshot.term, snapshot.meta.extra)

    # -- the model
    def number(self, sequence):
        """Return the position in ``states`` for the log's ``sequence`` number since it was last opened."""
        return self.opened_at + sequence

    def note(self, state):
        if self.number(self.log.sequence) == len(self.states):
            self.states.append(state)

    def add(self, index, term, data):
        entries, hard = self.states[-1]
        self.log.append(index, term, data)
        self.note(((*entries, (data, index, term)), hard))

    def watch(self):
        """Update the model with the sync progress that the log reports."""
        synced = self.number(self.log.synced_sequence)
        if synced > self.synced:
            self.vouched, self.synced = self.synced, synced
            self.promised = self.states[synced][1]

    @property
    def last(self):
        """(index, term) of the last entry in snapshot and log."""
        entries = self.states[-1][0]
        if entries:
            return entries[-1][1:]
        return (self.owner.base, self.owner.snapshot.term) if self.owner.snapshot else (0, 0)

    @property
    def matched(self):
        """The last index up to which this node agrees with the committed history."""
        base = self.owner.base
        own = {entry[1]: entry for entry in self.states[-1][0]}
        while base < len(self.history) and own.get(base + 1) == self.history[base]:
            base += 1
        return base

    @property
    def is_up_to_date(self):
        return self.matched == len(self.history)

    def commit_globally(self, entry):
        self.history.append(entry)
        self.digests.append(hashlib.sha256(self.digests[-1] + repr(entry[1:]).encode() + entry[0]).digest())

    def content(self, index):
        """Return the snapshot content for entry ``index``: a few incompressible chunks."""
        noise = Random(self.digests[index])
        return self.digests[index] + noise.randbytes(noise.choice((0, 300, 1500, 4000)))

    def truncate_from(self, index):
        entries, hard = self.states[-1]
        self.log.truncate_from(index)
        self.note((tuple(entry for entry in entries if entry[1] < index), hard))

    def vote(self, step, vote):
        entries, (term, voted) = self.states[-1]
        hard = (term + step, vote if step or voted is None else voted)
        self.log.set_hard_state(*hard)
        self.note((entries, hard))
        self.sync_now()

    def adopt_term(self, term):
        """Durably adopt a leader's ``term`` before accepting its entries (Raft paper, 5.1)."""
        known = self.states[-1][1][0]
        if known < term:
            self.vote(term - known, None)

    def sync_now(self):
        self.log.sync()
        self.begun = False
        assert self.log.synced_sequence == self.log.durable_sequence == self.log.sequence
        self.watch()

    def close(self):
        """Close the directory, and return whether the log closed cleanly with its final mark."""
        self.owner.close()
        if self.log.failed is None:
            self.vouched = self.synced = len(self.states) - 1
        return self.log.failed is None

    # -- repair
    def set_aside_and_start(self):
        """Move the data aside after a refusal to start, and restart empty."""
        self.disk.disarm()
        while not self.try_set_aside():
            pass
        self.forget()
        self.start(0)

    def try_set_aside(self):
        """Try to move the data aside, and return whether the disk id changed once any crash is recovered."""
        self.disks += 1
        done = False
        try:
            with DataDirectory.open_stopped(PATH, self.disk) as directory:
                directory.set_aside(f"disk{self.disks}", b"why")
            done = True
        except PowerCut:
            self.disk.power_cut(self.seed, self.survival)
        except (Killed, OSError, DirectoryError):
            self.disk.kill()
        self.disk.disarm()
        with DataDirectory.open(PATH, node_id="n1", cluster_id="c1", files=self.disk) as directory:
            disk_id, repairs = directory.disk_id, directory.repairs
        if disk_id == self.disk_id and not done:
            return False
        if disk_id != f"disk{self.disks}" or self.disk_id not in repairs:
            raise DataLossError(f"it is {disk_id} with {repairs} behind it, and was {self.disk_id}")
        self.disk_id = disk_id
        return True
