"""The WebAssembly modules of a cluster, a component of the replicated state (:mod:`raftkv.machine.components`).

Apply only stores their bytes, so it needs no WebAssembly runtime. The node that proposes a module has validated it
(:mod:`raftkv.server.plugins`). With shards, they are part of the catalog (:mod:`raftkv.machine.catalog`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import Final

import msgspec
from xxhash import xxh3_64_intdigest

from raftkv.commands.args import printable_arg
from raftkv.commands.registry import Argv, Context
from raftkv.errors import CommandError, InvariantError
from raftkv.machine.batch import Group
from raftkv.machine.components import control_group
from raftkv.protocol.encoder import encode_command
from raftkv.protocol.replies import Reply
from raftkv.rules import versioned
from raftkv.serialization import encode_msgpack
from raftkv.store.jobs import table_bytes_max
from raftkv.store.keyspace import Keyspace

PLUGINS: Final = b"plugins"
PLUGINS_MAX: Final = 64
TOTAL_BYTES_MAX: Final = 32 * 1024 * 1024


class Plugin(msgspec.Struct, frozen=True, array_like=True):
    """A module in the binary format, with the names of its callable functions."""

    module: bytes
    functions: tuple[bytes, ...]
    digest: bytes
    """The SHA-256 of ``module``."""


def load_group(name: bytes, module: bytes, functions: Sequence[bytes], *, replace: bool) -> Group:
    """Build the log record that stores a validated module. Applying it returns 1."""
    return control_group(PLUGINS, b"REPLACE" if replace else b"ADD", name, module, *functions)


def delete_group(name: bytes) -> Group:
    """Build the log record that removes a plugin. Applying it returns 1, or 0 if there was none."""
    return control_group(PLUGINS, b"DELETE", name)


class Plugins:
    """Holds the plugins by name. Implements :class:`raftkv.machine.components.Component`."""

    def __init__(self) -> None:
        self.by_name: dict[bytes, Plugin] = {}
        self.checksum = 0

    @property
    def module_bytes(self) -> int:
        """The total size of the modules."""
        return sum(len(plugin.module) for plugin in self.by_name.values())

    def sharding_veto(self) -> str | None:
        """Return why the group cannot be added as a shard, with the remedy, or None if it can."""
        return "it has plugins of its own; remove them with PLUGIN.DELETE" if self.by_name else None

    @versioned
    def apply(self, context: Context, args: Argv) -> Reply:
        if context.keyspace.slot_states is not None:
            raise CommandError("the cluster has just become sharded; nothing was done, try again", code="TRYAGAIN")
        return self.change(context, args)

    def change(self, context: Context, args: Argv) -> int:
        """Load or delete a plugin, in an unsharded cluster or on shard 0."""
        match args:
            case [b"DELETE", name]:
                existed = self.by_name.pop(name, None) is not None
                self._update_checksum()
                return int(existed)
            case [b"ADD" | b"REPLACE" as verb, name, module, *functions]:
                bytes_max = min(TOTAL_BYTES_MAX, table_bytes_max(context.keyspace.job_limits))
                self._check_room(name, module, bytes_max, replace=verb == b"REPLACE")
                self.by_name[name] = Plugin(module, tuple(functions), sha256(module).digest())
                self._update_checksum()
                return 1
        raise CommandError("this change of plugins cannot be read")

    def adopt(self, plugins: Mapping[bytes, Plugin | None]) -> None:
        """Take over the plugins of shard 0. None stands for one that has not changed."""
        self.by_name = {name: found for name, item in plugins.items() if (found := item or self.by_name.get(name))}
        self._update_checksum()

    def _check_room(self, name: bytes, module: bytes, bytes_max: float, *, replace: bool) -> None:
        old = self.by_name.get(name)
        if old is None and len(self.by_name) >= PLUGINS_MAX:
            raise CommandError(f"there are already {PLUGINS_MAX} plugins; remove one with PLUGIN.DELETE")
        if old is not None and not replace and old.module != module:  # a retry of the same request succeeds
            raise CommandError(f"plugin '{printable_arg(name)}' already exists; add REPLACE to replace it")
        added = len(module) - (0 if old is None else len(old.module))
        if added > 0 and self.module_bytes + added > bytes_max:
            raise CommandError(f"all plugins together may have {bytes_max} bytes; remove one with PLUGIN.DELETE")

    def packed(self) -> bytes:
        return encode_msgpack(dict(sorted(self.by_name.items()))) if self.by_name else b""

    def restore(self, packed: bytes, _keyspace: Keyspace) -> None:
        try:
            self.by_name = msgspec.msgpack.decode(packed, type=dict[bytes, Plugin]) if packed else {}
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise InvariantError(f"the plugins of the snapshot are damaged: {error}") from error
        self._update_checksum()

    def _update_checksum(self) -> None:
        self.checksum = 0
        for name, plugin in self.by_name.items():
            self.checksum ^= xxh3_64_intdigest(encode_command([name, plugin.digest, *plugin.functions]))
