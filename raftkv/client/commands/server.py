# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Server and cluster commands. Commands that report on a single node are sent to the leader."""

from __future__ import annotations

from typing import Any

from raftkv.client.commands.caller import Caller, T, option
from raftkv.client.conversion import Word, info, is_ok, report, reports


class ServerCommands(Caller[T]):
    """Commands for status, statistics, membership and whole databases."""

    def ping(self) -> bool:
        """Return True if a node replies."""
        return self._call("PING", shape=is_ok)

    def echo(self, message: Word) -> T:
        """Return ``message``, echoed by the server."""
        return self._call("ECHO", message)

    def wait(self, num_replicas: int, timeout: int) -> int:
        """Wait up to ``timeout`` milliseconds until enough followers have all acknowledged writes. Return how many do."""
        return self._call("WAIT", num_replicas, timeout)

    def waitaof(self, num_local: int, num_replicas: int, timeout: int) -> list[int]:
        """Like :meth:`wait`, but wait for fsync. Return the number of local and of follower copies on disk."""
        return self._call("WAITAOF", num_local, num_replicas, timeout)

    def time(self) -> tuple[int, int]:
        """Return the server's time as seconds since the epoch and microseconds."""
        return self._call("TIME", shape=_time)

    def dbsize(self) -> int:
        """Return the number of keys in the selected database."""
        return self._call("DBSIZE")

    def flushdb(self) -> bool:
        """Delete all keys of the selected database."""
        return self._call("FLUSHDB", shape=is_ok)

    def flushall(self) -> bool:
        """Delete all keys of all linearizable databases, or of all eventual ones if one is selected."""
        return self._call("FLUSHALL", shape=is_ok)

    def swapdb(self, first: int, second: int) -> bool:
        """Swap two databases."""
        return self._call("SWAPDB", first, second, shape=is_ok)

    def info(self, *sections: str) -> dict[str, str]:
        """Return the fields of the given INFO sections, as strings."""
        return self._call("INFO", *sections, shape=info)

    def stats(self) -> dict[str, str]:
        """Return the fields of INFO's default sections, as strings."""
        return self._call("INFO", shape=info)

    def cluster_status(self) -> dict[str, Any]:
        """Return the role, leader, term and log indices of the serving node (RAFT.STATUS)."""
        return self._call("RAFT.STATUS", shape=report)

    def cluster_nodes(self) -> list[dict[str, Any]]:
        """Return every member as the serving node sees it (RAFT.NODES)."""
        return self._call("RAFT.NODES", shape=reports)

    def cluster_members(self) -> dict[str, Any]:
        """Return the members, their replication progress and any pending membership change (RAFT.MEMBERS)."""
        return self._call("RAFT.MEMBERS", shape=_membership)

    def add_member(self, node: str, address: str, *, learner: bool = False, replaces: str | None = None) -> bool:
        """Add a node with the peer address ``address`` (RAFT.ADD). The node becomes a voter once it has caught up.

        With ``learner``, it stays a learner until :meth:`promote_member`. With ``replaces``, it replaces that member.
        """
        words = [*(["LEARNER"] if learner else []), *option("REPLACES", replaces)]
        return self._call("RAFT.ADD", node, address, *words, shape=is_ok)

    def remove_member(self, node: str) -> bool:
        """Remove a member permanently (RAFT.REMOVE)."""
        return self._call("RAFT.REMOVE", node, shape=is_ok)

    def promote_member(self, node: str) -> bool:
        """Promote a caught-up learner to voter (RAFT.PROMOTE)."""
        return self._call("RAFT.PROMOTE", node, shape=is_ok)

    def transfer_leadership(self, node: str | None = None) -> bool:
        """Transfer leadership to another member (RAFT.TRANSFER)."""
        return self._call("RAFT.TRANSFER", *([node] if node is not None else []), shape=is_ok)

    def snapshot(self) -> int:
        """Make the node write a snapshot, and return the last log index it covers (RAFT.SNAPSHOT)."""
        return self._call("RAFT.SNAPSHOT")

    def config_get(self, *patterns: str) -> dict[str, Any]:
        """Return the settings that match ``patterns``."""
        return self._call("CONFIG", "GET", *patterns, shape=report)

    def config_set(self, name: str, value: Word) -> bool:
        """Change a setting of the serving node, a memory setting of its shard, or notifications or eviction everywhere."""
        return self._call("CONFIG", "SET", name, value, shape=is_ok)

    def slowlog_get(self, count: int | None = None) -> list[Any]:
        """Return the most recent slow log entries."""
        return self._call("SLOWLOG", *option("GET", -1 if count is None else count))

    def keyslot(self, key: Word) -> int:
        """Return the hash slot of a key (CLUSTER KEYSLOT)."""
        return self._call("CLUSTER", "KEYSLOT", key)


def _membership(reply: Any) -> dict[str, Any]:
    found = report(reply)
    found["members"] = reports(found["members"])
    return found


def _time(reply: list[Any]) -> tuple[int, int]:
    return int(reply[0]), int(reply[1])
