"""Elects one active operator with a Lease."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Final

from raftkv.operator.kubernetes import MANAGER, Kubernetes, KubernetesError
from raftkv.operator.objects import API_VERSIONS

DURATION_S: Final = 15
"""Another operator takes over after it has seen the Lease unchanged for this long, so the clocks need not agree."""
HELD_S: Final = 10
"""How long the holder acts after a renewal began. The rest is for its last request to end."""


class Lease:
    """One operator's view of the Lease. Writes are conditional, so only one of two competitors succeeds."""

    def __init__(self, kubernetes: Kubernetes, identity: str, clock: Callable[[], float] = time.monotonic) -> None:
        self._kubernetes, self._identity, self._clock = kubernetes, identity, clock
        self._held_until = self._changed_at = float("-inf")
        self._version = ""

    def is_held(self) -> bool:
        return self._clock() < self._held_until

    def renew(self) -> None:
        """Renew the Lease, or acquire it if it is free or has expired. Raises KubernetesError."""
        began = self._clock()
        holder = self._read()
        expired = self._clock() - self._changed_at >= DURATION_S
        held = (holder in {"", self._identity} or expired) and self._write(self._identity)
        self._held_until = began + HELD_S if held else float("-inf")

    def release(self) -> None:
        """Let another operator take over at once. Raises KubernetesError."""
        self._held_until = float("-inf")
        if self._read() == self._identity:
            self._write("")

    def _read(self) -> str:
        found = self._kubernetes.get("Lease", self._kubernetes.namespace, MANAGER)
        version = found["metadata"]["resourceVersion"] if found else ""
        if version != self._version:
            self._version, self._changed_at = version, self._clock()
        return str(found["spec"].get("holderIdentity", "")) if found else ""

    def _write(self, holder: str) -> bool:
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        metadata = {"name": MANAGER, "namespace": self._kubernetes.namespace}
        spec = {"holderIdentity": holder, "leaseDurationSeconds": DURATION_S, "renewTime": now}
        body = {"apiVersion": API_VERSIONS["Lease"], "kind": "Lease", "metadata": metadata, "spec": spec}
        try:
            if self._version:
                self._kubernetes.apply(body | {"metadata": metadata | {"resourceVersion": self._version}})
            else:
                self._kubernetes.create(body)
        except KubernetesError as error:
            if error.code != HTTPStatus.CONFLICT:
                raise
            return False
        return True
