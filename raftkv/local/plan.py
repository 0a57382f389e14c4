"""Turns the arguments of ``raftkv.embedded()`` into a node's settings and its client's options."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from raftkv.admin.topology import LOOPBACK
from raftkv.config import SETTINGS, Settings, load_keywords
from raftkv.config.temporary import TEMPORARY_DEFAULTS
from raftkv.errors import ConfigError
from raftkv.platform.sockets import reserve_ports
from raftkv.util.setting_types import FilePath, Location
from raftkv.util.temporary import require_memory_directory

DEFAULTS: Final = {
    **dict.fromkeys(("listen", "peer_listen", "http_listen"), True),
    "election_timeout_ms": 50,  # a lone node waits this long before it elects itself
    "heartbeat_ms": 15,
    "loglevel": "warning",
}


@dataclass(frozen=True, slots=True)
class Plan:
    """One node to start."""

    keywords: dict[str, Any]
    """The settings in the form that the supervisor loads again, after it has created a temporary ``data_dir``."""
    cwd: Path
    """The node's working directory."""
    temporary_in: str | None
    """The directory in which to create a temporary data directory, or None if the caller gave one."""
    client_options: dict[str, Any]
    start_timeout_s: float


def make_plan(
    ports: ExitStack,
    data_dir: str | os.PathLike[str] | None = None,
    *,
    in_memory: bool = False,
    decode_responses: bool = False,
    client_options: Mapping[str, Any] | None = None,
    start_timeout_s: float = 60.0,
    **given: Any,
) -> Plan:
    """Validate the arguments, and reserve the node's ports until ``ports`` is closed. Raises ConfigError."""
    if given.keys() & {"peers", "join"}:
        raise ConfigError(
            "an embedded node is alone, so it takes neither peers nor join; use `raftkv dev` for a cluster"
        )
    if not isinstance(start_timeout_s, int | float):
        raise ConfigError(f"start_timeout_s must be a number of seconds, not {start_timeout_s!r}")
    given = {name: value for name, value in given.items() if value is not None}
    keywords: dict[str, Any] = dict(DEFAULTS)
    if data_dir is None:
        temporary_in = require_memory_directory() if in_memory else _temporary_directory()
        # A placeholder, so that other paths are not checked against the default data_dir, which is relative.
        keywords |= {**TEMPORARY_DEFAULTS, "data_dir": f"{temporary_in}/raftkv-XXXXXXXX"}
    elif in_memory:
        raise ConfigError("in_memory and data_dir are both given; keep one of them")
    else:
        temporary_in, keywords["data_dir"] = None, os.fspath(data_dir)
    keywords |= given
    wanted = [name for name, value in keywords.items() if name.endswith("listen") and value is True]
    for name, port in zip(wanted, reserve_ports(ports, LOOPBACK, len(wanted)), strict=True):
        keywords[name] = f"{LOOPBACK}:{port}"
    cwd = _working_directory(keywords)
    defaulted = keywords.keys() - given.keys() - (set() if data_dir is None else {"data_dir"})
    settings = load_keywords(keywords, defaulted=defaulted)
    options = {**_credentials(settings), "decode_responses": decode_responses, **(client_options or {})}
    if options.get("db") in settings.databases:  # other clients need its number in the URL
        options["db"] = settings.databases[options["db"]]
    return Plan(keywords, cwd, temporary_in, {"nodes": [settings.advertise], **options}, start_timeout_s)


def _temporary_directory() -> str:
    try:
        return tempfile.gettempdir()
    except FileNotFoundError:
        raise ConfigError(
            "no temporary directory is usable, or TMPDIR is relative and the working directory has been deleted; "
            "set TMPDIR to the absolute path of a writable directory, or give data_dir"
        ) from None


def _working_directory(keywords: Mapping[str, Any]) -> Path:
    """Return this process's working directory. If that has been deleted, return the root, unless a setting needs it."""
    with suppress(FileNotFoundError):
        return Path.cwd()
    for name, value in keywords.items():
        is_path = (
            name in SETTINGS and isinstance(SETTINGS[name].kind, FilePath | Location) and isinstance(value, str | Path)
        )
        if is_path and value and "://" not in str(value) and not Path(value).is_absolute():
            raise ConfigError(
                f"{name} ({value}) is a relative path, but the working directory has been deleted; "
                "give an absolute path, or change to a directory that exists"
            )
    return Path("/")


def _credentials(settings: Settings) -> dict[str, Any]:
    options: dict[str, Any] = {}
    if settings.admin_password:
        options = {"username": "admin", "password": settings.admin_password.reveal()}
    elif settings.requirepass:
        options = {"password": settings.requirepass.reveal()}
    if settings.tls_clients == "yes":
        options |= {"ssl": True, "ssl_ca_certs": str(settings.tls_ca_cert_file or settings.tls_cert_file)}
    return options
