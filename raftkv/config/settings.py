"""A node's validated settings, with derived defaults and run-time changes through CONFIG SET."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

from raftkv.config.conflicts import conflicts
from raftkv.config.redis_compat import IGNORED_REDIS_SETTINGS
from raftkv.config.schema import GROUPS, SETTINGS, Setting, SettingsSchema
from raftkv.errors import ConfigError
from raftkv.util.setting_types import PORT_MAX, is_loopback, is_wildcard, join_address, split_address

PEER_PORT_OFFSET: Final = 10_000
HTTP_PORT_OFFSET: Final = 1_000
TIER_DIRECTORY: Final = "tier"


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings(SettingsSchema):
    """A node's validated settings. Construction raises ConfigError, so every instance is valid.

    Empty addresses, peers and cluster id are filled in as described by each setting's ``derived``.
    """

    def __post_init__(self) -> None:
        for setting in SETTINGS.values():
            try:
                value = setting.kind.read(getattr(self, setting.name))
            except ValueError as error:
                raise invalid_value_error(setting, getattr(self, setting.name), "", error) from None
            object.__setattr__(self, setting.name, value)
        _derive(self)
        for names, message in conflicts(self):
            raise ConflictError(names, message)

    @property
    def tier_path(self) -> Path:
        """The directory of the disk tier."""
        return self.tier_dir or self.data_dir / TIER_DIRECTORY


class ConflictError(ConfigError):
    """A conflict between settings. ``names`` lists the settings involved."""

    def __init__(self, names: tuple[str, ...], message: str) -> None:
        self.names = names
        super().__init__(message)


def _derive(settings: Settings) -> None:
    """Fill in the settings that were left empty. The order matters: later values depend on earlier ones."""
    host, port = split_address(settings.listen)
    own = settings.peers.get(settings.node_id, "")

    def fill(name: str, value: object) -> None:
        if not getattr(settings, name):
            object.__setattr__(settings, name, value)

    if own:
        fill("peer_listen", own)
    for name, offset in (("peer_listen", PEER_PORT_OFFSET), ("http_listen", HTTP_PORT_OFFSET)):
        if not getattr(settings, name) and port + offset > PORT_MAX:
            msg = f"{name} must be given, because listen's port + {offset} is above {PORT_MAX}"
            raise ConflictError((name, "listen"), msg)
        fill(name, join_address("127.0.0.1", port + offset))
    fill("advertise", join_address(split_address(own)[0], port) if own and is_wildcard(host) else settings.listen)
    fill("peer_advertise", own or settings.peer_listen)
    fill("tls_clients", "yes" if settings.tls_cert_file else "no")
    fill("tls_http", "yes" if settings.tls_cert_file else "no")
    alone = len(settings.peers) <= 1 and not settings.join and is_loopback(split_address(settings.peer_listen)[0])
    for_peers = settings.tls_cert_file and (settings.tls_ca_cert_file or settings.tls_peer_ca_cert_file or not alone)
    fill("tls_peers", "yes" if for_peers or settings.tls_peer_cert_file else "no")
    fill("tls_migrate", "yes" if settings.tls_clients == "yes" else "no")
    fill("tls_auth_clients", "no")
    if not settings.join:
        fill("peers", {settings.node_id: settings.peer_listen})
        ids = ",".join(sorted(settings.peers))
        fill("cluster_id", "c-" + sha256(ids.encode()).hexdigest()[:16])


def invalid_value_error(setting: Setting, value: object, source: str, error: ValueError) -> ConfigError:
    """Build the error for a setting that has an invalid value."""
    is_misplaced_secret = re.search(r"AGE-SECRET-KEY|://[^/]*(@|:.*@)|://.*\?", str(value), re.IGNORECASE)
    shown = "***" if setting.secret or is_misplaced_secret else repr(str(value))
    where = f" ({source})" if source else ""
    return ConfigError(f"setting {setting.name} = {shown}{where} is invalid: {error}; allowed: {setting.kind.allowed}")


def change(settings: Settings, name: str, value: str) -> Settings:
    """Apply CONFIG SET for a single setting; see :func:`change_all`."""
    return change_all(settings, [(name, value)])


def change_all(settings: Settings, pairs: Sequence[tuple[str, str]]) -> Settings:
    """Apply CONFIG SET atomically and return the new settings. Raises ConfigError with Redis' error messages.

    Names are case-insensitive and may use ``-`` or ``_``.
    """
    changes: dict[str, Any] = {}
    written: dict[str, str] = {}
    for name, value in pairs:
        if name.lower() in IGNORED_REDIS_SETTINGS:
            try:
                IGNORED_REDIS_SETTINGS[name.lower()][0].read(value)
            except ValueError as error:
                raise _config_set_error(name, str(error)) from None
            continue
        setting = SETTINGS.get(name.lower().replace("-", "_"))
        if setting is None:
            msg = f"Unknown option or number of arguments for CONFIG SET - '{name}'"
            raise ConfigError(msg)
        if not setting.runtime:
            raise _config_set_error(name, "can't set immutable config")
        if setting.name in changes:
            raise _config_set_error(name, "duplicate parameter")
        try:
            changes[setting.name] = setting.kind.read(value)
        except ValueError as error:
            raise _config_set_error(name, str(error)) from None
        written[setting.name] = name
    try:
        return replace(settings, **changes)
    except ConflictError as error:
        blamed = next((written[name] for name in error.names if name in written), pairs[0][0])
        raise _config_set_error(blamed, error.message) from None


def _config_set_error(name: str, why: str) -> ConfigError:
    return ConfigError(f"CONFIG SET failed (possibly related to argument '{name}') - {why}")


def view(settings: Settings) -> dict[str, str]:
    """Return every name and value that CONFIG GET reports. A secret that is set appears as ``***``.

    The result includes Redis settings that are fixed in raftkv, because redis-benchmark and RedisInsight request them.
    """
    shown = {setting.config_name: setting.kind.show(getattr(settings, setting.name)) for setting in SETTINGS.values()}
    shown["appendonly"] = "yes"
    shown["appendfsync"] = settings.fsync
    shown["save"] = ""
    shown["databases"] = str(settings.database_count)
    return shown | {name: default for name, (_, default) in IGNORED_REDIS_SETTINGS.items()}


def settings_table() -> str:
    """Render the Markdown tables of ``docs/reference/configuration.md``."""
    lines: list[str] = []
    for group in GROUPS:
        lines += [f"### {group}", "", "| setting | meaning | allowed | default | CONFIG SET |", "|---|---|---|---|---|"]
        for setting in SETTINGS.values():
            if setting.group == group:
                unit = f" ({setting.unit})" if setting.unit else ""
                names = f"`{setting.name}`<br>`{setting.flag}`<br>`{setting.env}`"
                change_text = "yes" if setting.runtime else "no"
                lines.append(
                    f"| {names} | {setting.meaning} | {setting.kind.allowed}{unit} | {setting.default_text} | {change_text} |"
                )
        lines.append("")
    return "\n".join(lines)
