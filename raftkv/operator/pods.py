"""The pod templates of the nodes and of the Jobs."""

from __future__ import annotations

from shlex import quote
from typing import Final

from msgspec.structs import replace

from raftkv.operator import settings
from raftkv.operator.names import (
    CLIENT_PORT,
    DATA,
    PEER_PORT,
    REVISION,
    SERVING,
    UNUSED,
    VOLUME,
    ShardNames,
    digest,
    mounted_secret,
    record_name,
)
from raftkv.operator.spec import ClusterSpec, Json, Tls

USER: Final = 10001
HTTP_PORT: Final = 8379
API_PORT: Final = 9379
PROXY_PORT: Final = 10379
TLS_FOLDER: Final = "/etc/raftkv-tls"
CLI_TLS: Final = [
    {"name": f"RAFTKVCLI_{name}", "value": f"{TLS_FOLDER}/{file}"}
    for name, file in (("CACERT", "ca.crt"), ("CERT", "tls.crt"), ("KEY", "tls.key"))
]
ZONE_LABEL: Final = "topology.kubernetes.io/zone"
POD_SECURITY: Final = {
    "runAsNonRoot": True,
    "runAsUser": USER,
    "runAsGroup": USER,
    "fsGroup": USER,
    "fsGroupChangePolicy": "OnRootMismatch",
    "seccompProfile": {"type": "RuntimeDefault"},
}
CONTAINER_SECURITY: Final = {
    "allowPrivilegeEscalation": False,
    "readOnlyRootFilesystem": True,
    "capabilities": {"drop": ["ALL"]},
}


def pod_spec(spec: ClusterSpec, container: Json, secrets: dict[str, tuple[str, str]], credentials: str) -> Json:
    """Return what all pods have in common. ``secrets`` maps a volume's name to its Secret and its folder."""
    mounts = [{"name": name, "mountPath": folder, "readOnly": True} for name, (_, folder) in secrets.items()]
    volumes = [
        {"name": name, "secret": {"secretName": secret, "defaultMode": 0o440}} for name, (secret, _) in secrets.items()
    ]
    container = container | {
        "image": spec.image,
        "imagePullPolicy": spec.image_pull_policy,
        "resources": spec.resources,
        "securityContext": CONTAINER_SECURITY,
        "terminationMessagePolicy": "FallbackToLogsOnError",
        "volumeMounts": [*container.get("volumeMounts", ()), *mounts, {"name": "tmp", "mountPath": "/tmp"}],  # noqa: S108 -- the pod's own
    }
    if credentials:
        container["envFrom"] = [{"secretRef": {"name": credentials}}]
    optional = {
        "nodeSelector": spec.node_selector,
        "tolerations": list(spec.tolerations),
        "imagePullSecrets": [{"name": name} for name in spec.image_pull_secrets],
        "serviceAccountName": spec.service_account_name,
        # The API server fills in this alias. Unless the operator owns it too, a removed name comes back from it.
        "serviceAccount": spec.service_account_name,
    }
    return {
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "securityContext": POD_SECURITY,
        "containers": [container],
        "volumes": [*volumes, {"name": "tmp", "emptyDir": {}}],
    } | {name: value for name, value in optional.items() if value}


def revision(spec: ClusterSpec, tls: Tls | None, chosen: dict[str, str], new_keys: str) -> str:
    """Return the digest of the user's choices that a node's pod depends on. A pod restarts when it changes.

    It is not a digest of the template, so that an operator that writes another template restarts nothing.
    """
    relevant = replace(
        ClusterSpec(spec.image, ""),
        tls=tls,
        settings=chosen,
        proxy=spec.proxy,
        api=spec.api,
        console=spec.console,
        zones=spec.zones,
        anti_affinity=spec.anti_affinity,
        node_selector=spec.node_selector,
        tolerations=spec.tolerations,
        image_pull_policy=spec.image_pull_policy,
        image_pull_secrets=spec.image_pull_secrets,
        service_account_name=spec.service_account_name,
    )
    return digest(relevant, spec.resources, spec.backup.credentials_secret + new_keys if spec.backup else "")


def client_ports(spec: ClusterSpec) -> dict[str, int]:
    optional = {"api": API_PORT if spec.api.enabled else 0, "proxy": PROXY_PORT if spec.proxy else 0}
    return {"redis": CLIENT_PORT} | {name: port for name, port in optional.items() if port}


def node_template(spec: ClusterSpec, names: ShardNames, tls: Tls | None, chosen: dict[str, str], new_keys: str) -> Json:
    """Return the pod template of a shard. ``tls`` is the present stage of the spec's, ``chosen`` its settings.

    ``new_keys`` identifies the S3 keys once they have changed, because a node reads them only at its start.
    """
    https = tls is not None and tls.http == "yes"
    probe = {"port": "http"} | ({"scheme": "HTTPS"} if https else {})
    ports = client_ports(spec) | {"peers": PEER_PORT, "http": HTTP_PORT}
    container = {
        "name": "raftkv",
        "command": ["sh", "-c", _start_script(spec)],
        "env": _environment(spec, names, tls, chosen),
        "ports": [{"name": name, "containerPort": port} for name, port in ports.items()],
        # On a busy machine, the port can take longer to open than the liveness probe would wait.
        "startupProbe": {"tcpSocket": {"port": "http"}, "periodSeconds": 2, "failureThreshold": 300},
        # It is 200 while a node loads its data, however long; a long command may keep the answer waiting.
        "livenessProbe": {
            "httpGet": probe | {"path": "/health"},
            "periodSeconds": 10,
            "timeoutSeconds": 5,
            "failureThreshold": 6,
        },
        "readinessProbe": {
            "httpGet": probe | {"path": "/ready"},
            "periodSeconds": 3,
            "timeoutSeconds": 2,
            "failureThreshold": 3,
        },
        # The Service needs a moment to send new clients elsewhere; then SIGTERM lets a leader hand over.
        "lifecycle": {"preStop": {"exec": {"command": ["sleep", "5"]}}},
        "volumeMounts": [{"name": "data", "mountPath": VOLUME}],
    }
    secrets = {"secret": (mounted_secret(names.cluster), "/etc/raftkv")}
    if tls:
        secrets["tls"] = (tls.secret_name, TLS_FOLDER)
    annotations = {
        REVISION: revision(spec, tls, chosen, new_keys),
        "prometheus.io/scrape": "true",
        "prometheus.io/port": str(HTTP_PORT),
    } | ({"prometheus.io/scheme": "https"} if https else {})
    common = pod_spec(spec, container, secrets, spec.backup.credentials_secret if spec.backup else "")
    return {
        "metadata": {"labels": names.labels | {SERVING: "yes"}, "annotations": annotations},
        "spec": common | {"terminationGracePeriodSeconds": 60} | _placement(spec, names),
    }


def _start_script(spec: ClusterSpec) -> str:
    lines = ['case ",$RAFTKV_PEERS" in *",$RAFTKV_NODE_ID="*) ;; *) export RAFTKV_JOIN=yes ;; esac']
    if spec.zones.enabled:
        for pod, zone in sorted(spec.zones.pods.items()):
            lines.append(f'if [ "$RAFTKV_NODE_ID" = {quote(pod)} ]; then export RAFTKV_ZONE={quote(zone)}; fi')
        for priority, zone in enumerate(reversed(spec.zones.preferred), 1):
            lines.append(f'if [ "$RAFTKV_ZONE" = {quote(zone)} ]; then export RAFTKV_LEADER_PRIORITY={priority}; fi')
    return "\n".join([*lines, f"rm -f {UNUSED}", "exec raftkv server"])


def _environment(spec: ClusterSpec, names: ShardNames, tls: Tls | None, chosen: dict[str, str]) -> list[Json]:
    def recorded(key: str) -> Json:
        reference = {"name": record_name(names.cluster), "key": f"{names.index}.{key}"}
        return {"configMapKeyRef": reference | ({"optional": True} if key == "shard_only" else {})}

    sources = {"node_id": {"fieldRef": {"fieldPath": "metadata.name"}}}
    sources |= {key: recorded(key) for key in ("cluster_id", "peers", "join", "shard_only")}
    if spec.zones.enabled and "zone" not in chosen:
        sources["zone"] = {"fieldRef": {"fieldPath": f"metadata.labels['{ZONE_LABEL}']"}}
    values = {
        "listen": f"0.0.0.0:{CLIENT_PORT}",
        "peer_listen": f"0.0.0.0:{PEER_PORT}",
        "http_listen": f"0.0.0.0:{HTTP_PORT}",
        "advertise": f"$(RAFTKV_NODE_ID).{names.domain}:{CLIENT_PORT}",
        "peer_advertise": f"$(RAFTKV_NODE_ID).{names.domain}:{PEER_PORT}",
        "data_dir": DATA,
        "requirepass_file": "/etc/raftkv/password",
        "peer_secret_file": "/etc/raftkv/peer-secret",
    }
    if spec.api.enabled:
        service = f"{names.name}.{names.namespace}"
        hosts = [names.name, service, f"{service}.svc", f"{service}.svc.cluster.local", *spec.api.hosts]
        values |= {"api_listen": f"0.0.0.0:{API_PORT}", "api_hosts": settings.as_text(hosts)}
    elif spec.console:
        values["api_listen"] = f"127.0.0.1:{API_PORT}"
    if spec.console:
        values["console"] = "yes"
    if spec.proxy:
        values["proxy_listen"] = f"0.0.0.0:{PROXY_PORT}"
    if tls:
        values |= {
            "tls_cert_file": f"{TLS_FOLDER}/tls.crt",
            "tls_key_file": f"{TLS_FOLDER}/tls.key",
            "tls_ca_cert_file": f"{TLS_FOLDER}/ca.crt",
            "tls_peer_domain": names.peer_domain,
            "tls_clients": tls.clients,
            "tls_peers": tls.peers,
            "tls_http": tls.http,
            "host": f"$(RAFTKV_NODE_ID).{names.domain}",  # for the CLI in this pod: a name that the certificate has
        }
    return [
        *({"name": f"RAFTKV_{name.upper()}", "valueFrom": source} for name, source in sources.items()),
        *({"name": f"RAFTKV_{name.upper()}", "value": value} for name, value in (values | chosen).items()),
        *(CLI_TLS if tls and tls.clients == "yes" else ()),
    ]


def _placement(spec: ClusterSpec, names: ShardNames) -> Json:
    selector = {"labelSelector": {"matchLabels": names.labels}}
    term = selector | {"topologyKey": "kubernetes.io/hostname"}
    terms = [term] if spec.anti_affinity == "required" else [{"weight": 100, "podAffinityTerm": term}]
    placement: Json = {
        "affinity": {"podAntiAffinity": {f"{spec.anti_affinity}DuringSchedulingIgnoredDuringExecution": terms}}
    }
    if spec.zones.enabled:
        spread = {"topologyKey": ZONE_LABEL, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}
        placement["topologySpreadConstraints"] = [selector | spread]
    return placement
