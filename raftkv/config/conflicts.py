"""Detects combinations of settings that are valid individually but conflict with each other."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from raftkv.config.schema import SETTINGS, SettingsSchema
from raftkv.util.setting_types import is_loopback, is_wildcard, split_address

HEARTBEATS_PER_ELECTION: Final = 3
"""Heartbeats that must be lost in a row before a follower suspects its leader."""


def conflicts(settings: SettingsSchema) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the setting names and an error message, including the fix, for each conflict."""
    yield from _address_conflicts(settings)
    yield from _tls_conflicts(settings)
    listens = {name: split_address(getattr(settings, name)) for name in _listening(settings)}
    missing = [name for name in ("requirepass", "peer_secret") if not getattr(settings, name)]
    if settings.admin_password:
        missing = [name for name in missing if name != "requirepass"]
    elif settings.reset_admin:
        yield ("reset_admin", "admin_password"), "reset_admin needs the new password in admin_password"
    if settings.admin_password and is_loopback(listens["peer_listen"][0]):
        missing = []  # a single container: no peer connects from another host
    for name, (host, _) in listens.items():
        if missing and not settings.insecure and not is_loopback(host):
            yield (
                (name, *missing),
                (
                    f"{name} is reachable from other machines ({host}), which needs {' and '.join(missing)}; "
                    f"set them (or their ..._file; admin_password can replace requirepass), listen on 127.0.0.1, or accept the risk with insecure"
                ),
            )
    if (highest := max(settings.eventual, default=0)) >= settings.database_count:
        yield (
            ("eventual", "databases"),
            f"eventual lists database {highest}, but there are {settings.database_count}; set databases = {highest + 1}",
        )
    if settings.in_memory and (settings.join or len(settings.peers) > 1):
        yield (
            ("in_memory", "peers", "join"),
            (
                "an in_memory node forgets its votes and its log when it stops, so it takes neither peers nor join; use "
                "`raftkv dev --in-memory`, or give each member a data_dir on a tmpfs"
            ),
        )
    if settings.redirect == "moved" and not settings.cluster_enabled:
        yield (
            ("redirect", "cluster_enabled"),
            (
                "redirect = moved sends Redis Cluster redirects, which clients follow only in cluster mode; set "
                "redirect = forward, or leave cluster_enabled on"
            ),
        )
    if settings.redirect == "moved" and settings.cluster_masters == "all":
        yield (
            ("redirect", "cluster_masters"),
            (
                "redirect = moved sends clients to the leader, so it must be the only master; set cluster_masters = leader, or "
                "redirect = forward"
            ),
        )
    if settings.heartbeat_ms * HEARTBEATS_PER_ELECTION >= settings.election_timeout_ms:
        yield (
            ("heartbeat_ms", "election_timeout_ms"),
            (
                f"heartbeat_ms ({settings.heartbeat_ms}) must be below a third of election_timeout_ms "
                f"({settings.election_timeout_ms}), or one late message starts an election"
            ),
        )
    for low, high, why in (
        ("max_batch_bytes", "max_pending_bytes", "or a full batch could never be proposed"),
        ("disk_low_bytes", "disk_high_bytes", "or the alarm would flap"),
        ("proto_max_bulk_len", "client_query_buffer_limit", "or an allowed argument would disconnect its client"),
    ):
        if getattr(settings, low) > getattr(settings, high):
            yield (low, high), f"{low} must not be above {high}, {why}"
    for name in ("archive_dir", "backup_to"):
        if isinstance(path := getattr(settings, name), Path) and _is_in_use(path, settings.data_dir):
            yield (
                (name, "data_dir"),
                f"{name} ({path}) is where the node keeps its own files; use a separate directory, ideally on another disk",
            )
    yield from _tier_conflicts(settings)
    yield from _backup_conflicts(settings)


def _backup_conflicts(settings: SettingsSchema) -> Iterator[tuple[tuple[str, ...], str]]:
    if settings.backup_keep_s and settings.backup_to is None and settings.own_archive is not None:
        yield (
            ("backup_keep_s", "archive_dir"),
            "backup_keep_s does not apply to a node's own archive; use raftkv archive prune, or a shared archive",
        )
    if settings.restore_test_interval_s and settings.shared_archive is None:
        yield (
            ("restore_test_interval_s", "archive_dir"),
            "a restore test needs a shared archive; set archive_dir to an S3 prefix, or to the same as backup_to",
        )
    if settings.restore_test_interval_s and settings.backup_recipients and not settings.restore_test_identity_file:
        yield (
            ("restore_test_interval_s", "restore_test_identity_file"),
            "a restore test must decrypt the archive; set restore_test_identity_file to the secret key of a recipient",
        )


def _tier_conflicts(settings: SettingsSchema) -> Iterator[tuple[tuple[str, ...], str]]:
    """The node empties ``tier_dir``, so nothing else may be kept in it."""
    tier = settings.tier_dir
    if tier is None:
        return
    remedy = "the node empties tier_dir at startup, so give it a directory of its own"
    if _is_in_use(tier, settings.data_dir):
        yield ("tier_dir", "data_dir"), f"tier_dir ({tier}) is where the node keeps its own files; {remedy}"
    for name in SETTINGS:
        path = getattr(settings, name)
        if name != "tier_dir" and isinstance(path, Path) and path.resolve().is_relative_to(tier.resolve()):
            yield ("tier_dir", name), f"tier_dir ({tier}) contains {name} ({path}); {remedy}"


def _tls_conflicts(settings: SettingsSchema) -> Iterator[tuple[tuple[str, ...], str]]:
    def is_on(name: str) -> bool:
        return getattr(settings, name) not in (None, "no", "off")

    for name, *one_of in (
        ("tls_cert_file", "tls_key_file"),
        ("tls_key_file", "tls_cert_file"),
        ("tls_peer_cert_file", "tls_peer_key_file"),
        ("tls_peer_key_file", "tls_peer_cert_file"),
        ("tls_clients", "tls_cert_file"),
        ("tls_http", "tls_cert_file"),
        ("tls_peers", "tls_cert_file", "tls_peer_cert_file"),
        ("tls_peers", "tls_ca_cert_file", "tls_peer_ca_cert_file"),
        ("tls_auth_clients", "tls_clients"),
        ("tls_auth_clients", "tls_ca_cert_file"),
        ("tls_auth_clients_user", "tls_auth_clients"),
    ):
        if is_on(name) and not any(map(is_on, one_of)):
            remedy = "" if name.endswith(("_file", "_user")) else f"; set that, or {name} = no"
            yield (name, *one_of), f"{name} needs {' or '.join(one_of)}{remedy}"
    if settings.tls_auth_clients == "yes" and settings.tls_clients != "yes":
        yield (
            ("tls_auth_clients", "tls_clients"),
            "tls_auth_clients = yes needs tls_clients = yes, or a client without a certificate could connect without TLS",
        )


def _listening(settings: SettingsSchema) -> list[str]:
    names = ("listen", "peer_listen", "http_listen", "proxy_listen", "api_listen", "grpc_listen")
    return [name for name in names if getattr(settings, name)]


def _is_in_use(path: Path, data: Path) -> bool:
    """Return whether ``path`` is the data directory ``data`` itself, or lies in a subdirectory whose files the node
    creates and deletes (``log``, ``snapshots`` or ``damaged-*``).
    """
    first = next(iter(Path(os.path.relpath(path.absolute(), data.absolute())).parts), "")
    return first in ("", "log", "snapshots") or first.startswith("damaged-")


def _address_conflicts(settings: SettingsSchema) -> Iterator[tuple[tuple[str, ...], str]]:
    if settings.join and not settings.cluster_id:
        yield (
            ("join", "cluster_id"),
            "a node that joins needs cluster_id: run `raftkv cluster status` against the cluster to get it",
        )
    if is_wildcard(split_address(settings.peer_advertise)[0]):
        yield (
            ("peer_advertise", "peer_listen"),
            f"no node can connect to {settings.peer_advertise}; set peer_advertise to an address that peers can reach",
        )
    if not settings.join and settings.node_id not in settings.peers:
        known = ", ".join(settings.peers)
        yield ("node_id", "peers"), f"node_id '{settings.node_id}' is not in peers, which has: {known}"
    ports: dict[int, str] = {}
    for name in _listening(settings):
        port = split_address(getattr(settings, name))[1]
        if port in ports:
            yield (name, ports[port]), f"{name} and {ports[port]} have the same port {port}; use different ports"
        ports[port] = name
    for name in ("peers", "peer_routes"):
        owners: dict[str, str] = {}
        for node_id, address in getattr(settings, name).items():
            if is_wildcard(split_address(address)[0]):
                yield (
                    (name,),
                    f"{name}: no node can connect to {address} of '{node_id}'; use an address that peers can reach",
                )
            if address in owners:
                yield (name,), f"{name}: '{owners[address]}' and '{node_id}' have the same address {address}"
            owners[address] = node_id
    if is_wildcard(split_address(settings.advertise)[0]):
        yield (
            ("advertise", "listen"),
            (f"no client can connect to {settings.advertise}; set advertise to an address that clients can reach"),
        )
