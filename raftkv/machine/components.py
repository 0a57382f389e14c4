"""Components: named pieces of replicated state outside the keyspace, which only nodes change, never clients directly.

A component is changed by a *control command*, whose first word is the component's name. In a log entry, a control
command is a group of kind ORDER (:mod:`raftkv.machine.batch`). Snapshots store the component under that name. An empty
component is left out of snapshots and digests, so older nodes stay compatible with clusters that do not use it.

State that clients change with data commands belongs to the keyspace instead (:mod:`raftkv.store.extensions`).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final, Protocol, runtime_checkable

from raftkv.commands.registry import Argv, Context
from raftkv.errors import InvariantError
from raftkv.machine.batch import ORDER, Group
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.replies import Reply
from raftkv.store.keyspace import Keyspace

V3_COMPONENTS: Final = {b"USERS": "an ACL change", b"memory": "a memory setting", b"receipts": "an idempotency key"}
"""The components of cluster version 3, with their descriptions for error messages. Any other needs version 4."""


class Component(Protocol):
    """A named piece of replicated state outside the keyspace."""

    @property
    def checksum(self) -> int:
        """A checksum of the state for comparing replicas, or 0 while it is empty. It is read after each entry."""
        ...

    def apply(self, context: Context, args: Argv) -> Reply:
        """Apply a logged command that changes this component. ``args`` omits the component's name.

        Raise CommandError if the command fails or is malformed.
        """
        ...

    def packed(self) -> bytes:
        """Serialize the state for a snapshot. Return ``b""`` while the component is empty."""
        ...

    def restore(self, packed: bytes, keyspace: Keyspace, /) -> None:
        """Load this component's state from the output of :meth:`packed`. ``keyspace`` is the keyspace of the same
        snapshot. Raise InvariantError if the data is damaged.
        """
        ...


@runtime_checkable
class ReadsKeys(Protocol):
    """A component whose control commands read values from the keyspace."""

    def needed_keys(self, args: Argv) -> Iterable[tuple[int, bytes]]:
        """Return (database, key) for each value that applying ``args`` would read now, so that cold values can be
        fetched first. This must change nothing.
        """
        ...


def control_group(component: bytes, *args: bytes, database: int = 0) -> Group:
    """Build the log record that sends the command ``args`` to ``component``, a named piece of replicated state outside
    the keyspace.
    """
    return Group(ORDER, database, 1, encode_command([component, *args]))


def target_component(components: Mapping[bytes, Component], commands: Sequence[Argv]) -> Component:
    """Return the state component that a logged control command names. Raise InvariantError if there is none."""
    if len(commands) != 1 or commands[0][0] not in components:
        msg = f"a control record of {len(commands)} commands names the unknown component {[argv[0][:32] for argv in commands[:1]]}; upgrade this node"
        raise InvariantError(msg)
    return components[commands[0][0]]
