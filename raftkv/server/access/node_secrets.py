"""The password and the peer secret that a node accepts, which follow their files and CONFIG SET while it runs.

The settings hold only the values from startup, so no other module of the server may read the secrets from them.

Files are compared by content, so they may be replaced in place, by a rename, or through the symbolic links that
Kubernetes swaps. Files that cannot be used change nothing. Open connections are not affected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

from raftkv.config import Secret, Settings
from raftkv.errors import ConfigError
from raftkv.replicator import Report
from raftkv.util.secret_files import EXTRA_VALUES_MAX, RotatingSecret, SecretFiles, read_secret_files

POLL_INTERVAL_S: Final = 1.0
SETTLE_S: Final = 0.5
"""A change counts once a second read, this much later, finds the same. The first may have met a half-finished update."""
GRACE_S: Final = 300.0
"""How long an overwritten value stays valid if there are no extra values, so that other nodes and clients can follow."""


class _Source:
    """Keeps one secret up to date."""

    def __init__(self, name: str, value: Secret, file: Path | None, log: Report) -> None:
        self.secret = RotatingSecret((value,) if value else ())
        self._name = name
        self._log = log
        # A pipe, as in --requirepass-file <(command), can be read only once.
        self.file = file if value and file is not None and file.is_file() else None
        self._in_use = SecretFiles(value)
        self._overwritten: dict[Secret, float] = {}
        """When the grace period of each overwritten value ends."""
        self.seen: SecretFiles | str = self._in_use
        """What the files held when they last changed, or why they could not be used."""

    def read(self) -> SecretFiles | str:
        try:
            return self.seen if self.file is None else read_secret_files(self.file)
        except ConfigError as error:
            return error.message

    def adopt(self, found: SecretFiles | str, now: float) -> None:
        if found == self.seen:
            return
        self.seen = found
        if isinstance(found, str):
            self._log.warning("a secret's files are refused, the old values stay in use", name=self._name, error=found)
            return
        before, self._in_use = self._in_use, found
        self._log.info("secret reloaded", name=self._name, extra_values=len(found.extra))
        if found == before:  # after an error, which must not undo CONFIG SET
            return
        if found.extra or before.extra:  # a staged rotation lists exactly the values to accept
            self._overwritten.clear()
        elif self.secret.values and (previous := self.secret.values[0]) != found.primary:
            self._overwritten = dict([(previous, now + GRACE_S), *self._overwritten.items()][:EXTRA_VALUES_MAX])
            self._log.warning(
                "a secret was overwritten, and its old value stays valid for a while; to end that, copy its file to .extra",
                name=self._name,
                seconds=int(GRACE_S),
            )
        self._overwritten.pop(found.primary, None)
        self.secret.values = tuple(dict.fromkeys((found.primary, *found.extra, *self._overwritten)))

    def expire(self, now: float) -> None:
        for value in [value for value, end in self._overwritten.items() if end <= now]:
            del self._overwritten[value]
            self.secret.values = tuple(item for item in self.secret.values if item != value)
            self._log.info("the old value of a secret is no longer valid", name=self._name)

    def override(self, value: Secret) -> None:
        """Accept only ``value``, until the files change."""
        self._overwritten.clear()
        self.secret.values = (value,) if value else ()


class NodeSecrets:
    """Owns ``password`` and ``peer_secret``, from which every check takes its values."""

    def __init__(self, settings: Settings, log: Report, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._configured = settings.requirepass
        self._password = _Source("requirepass", settings.requirepass, settings.requirepass_file, log)
        self._sources = (self._password, _Source("peer_secret", settings.peer_secret, settings.peer_secret_file, log))
        self.password, self.peer_secret = (source.secret for source in self._sources)
        self._reloading = asyncio.Lock()
        self.on_reload: Callable[[], None] = lambda: None
        """Called after the files have changed."""
        for source in self._sources:  # the first connection may already need an extra value
            source.adopt(source.read(), monotonic())

    @property
    def values(self) -> tuple[Secret, ...]:
        """Every accepted value of either secret."""
        return (*self.password.values, *self.peer_secret.values)

    def apply_settings(self, settings: Settings) -> None:
        # Each CONFIG SET requirepass makes a new object. Its text may equal the one from startup, which has rotated.
        if settings.requirepass is not self._configured:
            self._configured = settings.requirepass
            self._password.override(settings.requirepass)

    async def watch(self) -> None:
        """Poll the files until cancelled."""
        while any(source.file for source in self._sources):
            await asyncio.sleep(POLL_INTERVAL_S)
            await self.reload()

    async def reload(self) -> None:
        """Read the files, and adopt the changes that last for :data:`SETTLE_S`."""
        async with self._reloading:
            first = await self._read()
            if first != [source.seen for source in self._sources]:
                await asyncio.sleep(SETTLE_S)
                for source, before, found in zip(self._sources, first, await self._read(), strict=True):
                    if found == before:
                        source.adopt(found, self._monotonic())
                self.on_reload()
            for source in self._sources:
                source.expire(self._monotonic())

    async def _read(self) -> list[SecretFiles | str]:
        return await asyncio.to_thread(lambda: [source.read() for source in self._sources])  # the disk may stall
