"""The operator's main loop, and its metrics."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from raftkv.errors import ConfigError
from raftkv.operator import backups, retention
from raftkv.operator.kubernetes import ALL_NAMESPACES, Kubernetes, KubernetesError
from raftkv.operator.lease import Lease
from raftkv.operator.observation import is_deleted
from raftkv.operator.reconcile import Reconciler, log
from raftkv.operator.spec import BACKUP, CLUSTER, Json


class Controller(Collector):
    """Gives each pass a thread of its own, so that a slow or broken resource delays no other."""

    def __init__(self, kubernetes: Kubernetes, reconciler: Reconciler, namespace: str) -> None:
        self._kubernetes, self._reconciler, self._namespace = kubernetes, reconciler, namespace
        self._passes: dict[str, threading.Thread] = {}
        self._clusters: list[Json] = []

    def tick(self) -> None:
        """Start a pass for each resource that has none in progress. Raises KubernetesError."""
        # This comes before the listing, so that no pass starts from a status that the one before has replaced.
        self._passes = {uid: thread for uid, thread in self._passes.items() if thread.is_alive()}
        self._clusters = self._kubernetes.list(CLUSTER, self._namespace)
        if not self._reconciler.is_leader():
            return
        unfinished = [item for item in self._kubernetes.list(BACKUP, self._namespace) if not backups.is_finished(item)]
        for resource in (*self._clusters, *unfinished):
            uid = resource["metadata"]["uid"]
            if uid not in self._passes and (not is_deleted(resource) or retention.has_finalizer(resource)):
                self._passes[uid] = threading.Thread(target=self._pass, args=(resource,), daemon=True)
                self._passes[uid].start()

    def _pass(self, resource: Json) -> None:
        about = f"{resource['kind']} {resource['metadata']['namespace']}/{resource['metadata']['name']}"
        try:
            self._reconciler.reconcile(resource)
        except KubernetesError as error:
            log.warning("%s: %s", about, error)
        except Exception:  # noqa: BLE001 -- fails only this pass
            log.exception("%s: internal error", about)

    def collect(self) -> Iterator[GaugeMetricFamily]:
        expected = GaugeMetricFamily(
            "raftkv_expected_members", "Number of members that a shard should have.", labels=("namespace", "cluster")
        )
        for cluster in self._clusters:
            for shard in cluster.get("status", {}).get("shards", ()):
                expected.add_metric((cluster["metadata"]["namespace"], shard["name"]), cluster["spec"]["replicas"])
        yield expected


def run(context: str, namespace: str, interval_s: float, metrics_port: int) -> None:
    """Reconcile until SIGTERM or Ctrl-C. Passes in progress are abandoned, as in a crash. Raises ConfigError."""
    kubernetes = Kubernetes(context)
    lease = Lease(kubernetes, f"{socket.gethostname()}-{os.getpid()}")
    controller = Controller(kubernetes, Reconciler(kubernetes, lease.is_held), namespace or ALL_NAMESPACES)
    if metrics_port:
        registry = CollectorRegistry()
        registry.register(controller)
        try:
            start_http_server(metrics_port, registry=registry)
        except OSError as error:
            raise ConfigError(f"cannot listen on --metrics-port {metrics_port}: {error.strerror}") from None
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    log.info("waiting for the lease in the namespace %s", kubernetes.namespace)
    with suppress(KeyboardInterrupt):
        while True:
            was_held = lease.is_held()
            try:
                lease.renew()
                if lease.is_held() != was_held:
                    log.info("lost the lease" if was_held else "acquired the lease")
                controller.tick()
            except KubernetesError as error:
                log.warning("%s", error)
            time.sleep(interval_s)
    with suppress(KubernetesError):  # it then expires
        lease.release()
