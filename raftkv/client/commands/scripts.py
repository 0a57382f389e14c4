# mypy: disable-error-code="no-any-return"
# Reason: the protocol decides the type of a reply. Integration tests check each method's declared type.
"""Lua scripts and functions."""

from __future__ import annotations

from typing import Any

from raftkv.client.commands.caller import Caller, T, flags, option, optional
from raftkv.client.conversion import Word, bools, is_ok, report, reports, text, undecoded


class ScriptCommands(Caller[T]):
    """Commands for Lua scripts and functions. The first ``numkeys`` of ``keys_and_args`` are keys."""

    def eval(self, script: Word, numkeys: int, *keys_and_args: Word) -> Any:
        """Run a script atomically, and return its result."""
        return self._call("EVAL", script, numkeys, *keys_and_args)

    def eval_ro(self, script: Word, numkeys: int, *keys_and_args: Word) -> Any:
        """Run a script that only reads, without writing to the log."""
        return self._call("EVAL_RO", script, numkeys, *keys_and_args)

    def evalsha(self, sha: Word, numkeys: int, *keys_and_args: Word) -> Any:
        """Like :meth:`eval`, for a cached script with the given SHA-1 digest."""
        return self._call("EVALSHA", sha, numkeys, *keys_and_args)

    def evalsha_ro(self, sha: Word, numkeys: int, *keys_and_args: Word) -> Any:
        """Like :meth:`eval_ro`, for a cached script with the given SHA-1 digest."""
        return self._call("EVALSHA_RO", sha, numkeys, *keys_and_args)

    def script_load(self, script: Word) -> str:
        """Cache a script on all nodes, and return its SHA-1 digest."""
        return self._call("SCRIPT", "LOAD", script, shape=text)

    def script_exists(self, *args: Word) -> list[bool]:
        """Return, for each SHA-1 digest, whether the script is cached."""
        return self._call("SCRIPT", "EXISTS", *args, shape=bools)

    def script_flush(self, sync_type: str | None = None) -> bool:
        """Remove all cached scripts."""
        return self._call("SCRIPT", "FLUSH", *optional(sync_type), shape=is_ok)

    def script_kill(self) -> bool:
        """Abort the slow script that blocks the cluster, even if it has written. Fails with NOTBUSY if there is none."""
        return self._call("SCRIPT", "KILL", shape=is_ok)

    def fcall(self, function: Word, numkeys: int, *keys_and_args: Word) -> Any:
        """Run a function atomically, and return its result."""
        return self._call("FCALL", function, numkeys, *keys_and_args)

    def fcall_ro(self, function: Word, numkeys: int, *keys_and_args: Word) -> Any:
        """Run a function that has the ``no-writes`` flag, without writing to the log."""
        return self._call("FCALL_RO", function, numkeys, *keys_and_args)

    def function_load(self, code: Word, replace: bool = False) -> T:
        """Load a library of functions on all nodes, and return its name."""
        return self._call("FUNCTION", "LOAD", *flags(replace=replace), code)

    def function_delete(self, library: Word) -> bool:
        """Delete a library and its functions."""
        return self._call("FUNCTION", "DELETE", library, shape=is_ok)

    def function_flush(self, mode: str = "SYNC") -> bool:
        """Delete all libraries."""
        return self._call("FUNCTION", "FLUSH", mode, shape=is_ok)

    def function_list(self, library: Word | None = "*", withcode: bool = False) -> list[dict[str, Any]]:
        """Describe the libraries whose names match the pattern ``library``."""
        return self._call("FUNCTION", "LIST", *option("LIBRARYNAME", library), *flags(withcode=withcode), shape=reports)

    def function_dump(self) -> bytes:
        """Serialize all libraries for :meth:`function_restore`."""
        return self._call("FUNCTION", "DUMP", shape=undecoded)

    def function_restore(self, payload: bytes, policy: str | None = "APPEND") -> bool:
        """Load the output of :meth:`function_dump`. ``policy`` is APPEND, REPLACE or FLUSH."""
        return self._call("FUNCTION", "RESTORE", payload, *optional(policy), shape=is_ok)

    def function_stats(self) -> dict[str, Any]:
        """Return the number of libraries and functions."""
        return self._call("FUNCTION", "STATS", shape=report)

    def function_kill(self) -> bool:
        """Send FUNCTION KILL, which does the same as :meth:`script_kill`."""
        return self._call("FUNCTION", "KILL", shape=is_ok)
