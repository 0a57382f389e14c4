"""Extracts identities from the remote side's certificate. :mod:`ssl` exposes only certificates that it has verified."""

from __future__ import annotations

from typing import Any, TypeAlias

PeerCertificate: TypeAlias = dict[str, Any] | None
"""A verified certificate, as returned by ``transport.get_extra_info("peercert")``."""


def common_name(certificate: PeerCertificate) -> str | None:
    """Return the subject's common name, or None unless it has exactly one."""
    subject = (certificate or {}).get("subject", ())
    found = [value for part in subject for kind, value in part if kind == "commonName"]
    return found[0] if len(found) == 1 else None


def member_name_error(certificate: PeerCertificate, node_id: str, domain: str) -> str:
    """Return why the certificate does not identify the given member, or "" if it does.

    A valid signature is not enough, because the same CA may also sign client certificates.
    """
    names = [value.lower() for kind, value in (certificate or {}).get("subjectAltName", ()) if kind == "DNS"]
    own, shared = f"{node_id}.{domain}", f"*.{domain}"
    if own in names or shared in names:
        return ""
    return (
        f"the certificate of node {node_id!r} needs the DNS name {own} or {shared} (see tls_peer_domain), "
        f"and has {', '.join(names[:8]) or 'none'}"
    )
