"""The server settings of a cluster's pods: which ones the operator sets itself, and the checks of the others."""

from __future__ import annotations

import difflib
from typing import Final

from raftkv.config import SETTINGS
from raftkv.operator.spec import ClusterSpec, RefusedError

MANAGED: Final = {
    **dict.fromkeys(("node_id", "cluster_id", "peers", "join", "bootstrap", "shard_only", "data_dir"), ""),
    **dict.fromkeys(("listen", "peer_listen", "http_listen", "advertise", "peer_advertise"), ""),
    **dict.fromkeys(("requirepass", "requirepass_file", "peer_secret", "peer_secret_file"), "secretName"),
    **dict.fromkeys(("admin_password", "admin_password_file"), "secretName"),
    **dict.fromkeys(("tls_cert_file", "tls_key_file", "tls_ca_cert_file", "tls_peer_domain"), "tls"),
    **dict.fromkeys(("tls_clients", "tls_peers", "tls_http"), "tls"),
    **dict.fromkeys(("backup_to", "backup_interval_s", "backup_keep", "backup_recipients"), "backup"),
    **dict.fromkeys(("api_listen", "api_hosts"), "api"),
    "proxy_listen": "proxy",
    "console": "console",
}
"""The settings that ``spec.settings`` may not contain, each with the field of the spec that controls it, if any."""


def as_text(value: object) -> str:
    """Return a value of the spec as the server reads it from the environment."""
    match value:
        case bool():
            return "yes" if value else "no"
        case list():
            return ",".join(map(as_text, value))
        case dict():
            return ",".join(f"{key}={as_text(item)}" for key, item in value.items())
    return str(value)


def check(spec: ClusterSpec) -> None:
    """Raise RefusedError if a setting is unknown, invalid or the operator's."""
    for name in spec.settings:
        if name in MANAGED:
            remedy = f"use spec.{MANAGED[name]}" if MANAGED[name] else "remove it"
            raise RefusedError(f"the operator sets {name}, so spec.settings cannot; {remedy}")
        if name not in SETTINGS:
            hint = "".join(f"; did you mean {close}?" for close in difflib.get_close_matches(name, SETTINGS, n=1))
            raise RefusedError(f"spec.settings has the unknown setting {name}{hint}")
    for name, text in of_shard(spec, {}, 0).items():
        kind = SETTINGS[name].kind
        try:
            kind.read(text)
        except ValueError as error:
            raise RefusedError(f"the setting {name} is invalid: {error}; allowed: {kind.allowed}") from None


def of_shard(spec: ClusterSpec, base: dict[str, str], index: int) -> dict[str, str]:
    """Return the settings of a shard that the user can choose: those of the spec over those of the record."""
    chosen = base | {name: as_text(value) for name, value in spec.settings.items()}
    if backup := spec.backup:
        chosen |= {
            "backup_to": backup.to,
            "backup_interval_s": str(backup.interval_seconds),
            "backup_keep": str(backup.keep),
        }
        if backup.recipients:
            chosen["backup_recipients"] = ",".join(backup.recipients)
        if backup.archive:
            chosen["archive_dir"] = backup.to
    if index:
        chosen.pop("eventual", None)  # eventual databases exist only on shard 0
    return dict(sorted(chosen.items()))
