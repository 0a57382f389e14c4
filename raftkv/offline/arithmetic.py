"""The arithmetic fingerprint of a data directory, which tells whether its log would replay to another result here.

The fingerprint has a file of its own, which older releases ignore. It matters only for the entries after the newest
snapshot that may run a script below cluster version 11. Any other directory can move between machines. An archive
has no fingerprint, and its entries may come from several machines.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from persistence.directory import DataDirectory, write_file
from persistence.files import Files, join, read_file
from persistence.wal import Log
from raftkv.commands.scripts.arithmetic import X86_OPERATORS, Fingerprint, fingerprint
from raftkv.consensus.journal import REGULAR
from raftkv.errors import RaftKVError
from raftkv.machine.machine import StateMachine

FILE_NAME: Final = "arithmetic"
_CONTENT: Final = re.compile(rb"1 ([0-9a-f]{8})-([0-9a-f]{8})\n")
"""The format number and the fingerprint."""
_DEPENDS: Final = "may run a script of a cluster version below 11, whose result can depend on the machine"


class ArithmeticChange(NamedTuple):
    """A reason why a log may replay to another result than before."""

    description: str
    is_other_architecture: bool
    """Whether the directory is known to come from another kind of processor, where even ``%`` differs."""


def _recorded(directory: DataDirectory, files: Files) -> Fingerprint | None:
    path = join(directory.path, FILE_NAME)
    found = _CONTENT.fullmatch(read_file(path, files)) if files.exists(path) else None
    return None if found is None else Fingerprint(*map(bytes.decode, found.groups()))


def record_fingerprint(directory: DataDirectory, files: Files) -> None:
    """Record that the log is applied on this machine from now on. Raises OSError."""
    if _recorded(directory, files) != fingerprint():
        write_file(directory.path, FILE_NAME, f"1 {fingerprint()}\n".encode(), files)


def describe_unknown_origin(archive: str, index: int) -> str:
    """Return the warning for an archived entry that may depend on the machine."""
    return (
        f"entry {index} of {archive} {_DEPENDS}, and an archive does not say where it was written. Unless this machine has "
        "the same kind of processor and C library, use one that has, or check what scripts have stored"
    )


def check_past_entry(machine: StateMachine, index: int, payload: bytes) -> None:
    """Raise RaftKVError unless a replay for a client, who cannot be warned, may go on with this entry.

    The directory's fingerprint says nothing about entries before the newest snapshot, so they are taken to be from x86-64.
    """
    if fingerprint().operators != X86_OPERATORS and (machine.has_used_own_arithmetic or may_differ(machine, payload)):
        raise RaftKVError(f"the log up to entry {index} {_DEPENDS}; use a member on x86-64, or a later position")


def may_differ(machine: StateMachine, payload: bytes) -> bool:
    """Return whether the next entry, of any type, may have another result on another machine."""
    return payload[:1] == bytes([REGULAR]) and machine.may_depend_on_arithmetic(payload)


def find_change(
    directory: DataDirectory, files: Files, log: Log, machine: StateMachine, index: int
) -> ArithmeticChange | None:
    """Return why the entries after ``index`` may not give their former results here, or None if they will.

    ``machine`` holds the state at ``index``. Raises OSError.
    """
    before, now = _recorded(directory, files), fingerprint()
    # The releases that recorded nothing were built for x86-64.
    if before == now or (before is None and now.operators == X86_OPERATORS):
        return None
    entries = log.beginning_with(REGULAR, index + 1)
    first = next((at for payload, at, _ in entries if machine.may_depend_on_arithmetic(payload)), None)
    if first is None:
        return None
    is_other_architecture = before is not None and before.operators != now.operators
    if before is None:
        cause = "the directory does not say whether it was written on x86-64, which computes differently"
    else:
        part = "processor architecture" if is_other_architecture else "C library or processor"
        cause = f"the directory was written with another {part} (arithmetic {before}, here {now})"
    return ArithmeticChange(f"entry {first} of {directory.path} {_DEPENDS}, and {cause}", is_other_architecture)
