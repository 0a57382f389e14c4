"""Whom the other side's certificate stands for. :mod:`ssl` tells nothing of one that was not verified."""

from __future__ import annotations

from typing import Any, TypeAlias

Verified: TypeAlias = dict[str, Any] | None
"""As from ``transport.get_extra_info("peercert")``."""


def common_name(certificate: Verified) -> str | None:
    """The CN of its subject, if it has exactly one."""
    subject = (certificate or {}).get("subject", ())
    found = [value for part in subject for kind, value in part if kind == "commonName"]
    return found[0] if len(found) == 1 else None


def why_no_member(certificate: Verified, node_id: str, domain: str) -> str:
    """Empty if it is this node's. The signature alone says too little: the authority may sign for clients, too."""
    names = [value.lower() for kind, value in (certificate or {}).get("subjectAltName", ()) if kind == "DNS"]
    own, shared = f"{node_id}.{domain}", f"*.{domain}"
    if own in names or shared in names:
        return ""
    return (
        f"the certificate of node {node_id!r} needs the DNS name {own} or {shared} (see tls_peer_domain), "
        f"and has {', '.join(names[:8]) or 'none'}"
    )
