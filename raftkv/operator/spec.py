"""The specs of the custom resources. Their schemas, defaults and validation rules derive from these classes."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import Meta, Struct, field

GROUP: Final = "raftkv.io"
VERSION: Final = "v1alpha1"
API_VERSION: Final = f"{GROUP}/{VERSION}"
CLUSTER: Final = "RaftkvCluster"
BACKUP: Final = "RaftkvBackup"

Json = dict[str, Any]
TlsMode = Literal["yes", "optional", "no"]


class RefusedError(Exception):
    """A resource cannot be acted on. The text names the cause and the remedy, and never a secret."""


def rules(*pairs: tuple[str, str]) -> Meta:
    """Return CEL rules, each with its message, that the API server enforces."""
    validations = [{"rule": rule, "message": message} for rule, message in pairs]
    return Meta(extra_json_schema={"x-kubernetes-validations": validations})


def _about(description: str, **limits: Any) -> Meta:
    return Meta(description=description, **limits)


Name = Annotated[str, Meta(pattern=r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$", max_length=253)]
Address = Annotated[str, Meta(pattern=r"^s3://[^/\s]+(/\S*)?$", max_length=1024)]
Text = Annotated[str, Meta(min_length=1, max_length=512)]


class Section(Struct, frozen=True, omit_defaults=True, rename="camel"):
    """A part of a spec. Defaults are left out of its digest, so that a new field restarts no pod."""


class Tls(Section, frozen=True):
    """TLS. A change between yes and no passes through optional."""

    secret_name: Annotated[Name, _about("A Secret with tls.crt, tls.key and ca.crt.")]
    clients: TlsMode = "yes"
    peers: TlsMode = "yes"
    http: TlsMode = "no"


class Storage(Section, frozen=True):
    """The volume of each pod."""

    size: Annotated[
        str,
        _about("It can grow if the storage class allows that.", pattern=r"^[1-9][0-9]*[KMGT]i$", max_length=16),
    ] = "10Gi"
    class_name: Annotated[
        str, _about("The storage class of new volumes. Empty: the default class.", max_length=253)
    ] = ""
    retain: Annotated[bool, _about("Keep the volumes of removed members, and all if the resource is deleted.")] = True


class Api(Section, frozen=True):
    """The HTTP API, on port 9379."""

    enabled: bool = False
    hosts: Annotated[tuple[Text, ...], _about("Accepted host names besides the Service's own.")] = ()


class Zones(Section, frozen=True):
    """Spreads each shard's pods over the zones, and tells each pod its zone."""

    enabled: bool = False
    pods: Annotated[dict[str, str], _about("The zones of pods that lack the label topology.kubernetes.io/zone.")] = {}
    preferred: Annotated[tuple[Text, ...], _about("Where the leaders should be, the best first.")] = ()


class Service(Section, frozen=True):
    """The Service for clients."""

    type: Literal["ClusterIP", "NodePort", "LoadBalancer"] = "ClusterIP"
    annotations: dict[str, str] = {}


class Backup(Section, frozen=True):
    """Scheduled backups and the log archive."""

    to: Annotated[Address, _about("An s3:// prefix that no other running cluster uses.")]
    credentials_secret: Annotated[str, _about("A Secret with AWS_ACCESS_KEY_ID and the other AWS_ variables.")] = ""
    interval_seconds: Annotated[int, Meta(ge=1)] = 86_400
    keep: Annotated[int, _about("The number of scheduled backups to keep.", ge=1)] = 7
    archive: Annotated[bool, _about("Also archive the log, for restores to a point in time.")] = True
    recipients: Annotated[tuple[Text, ...], _about("Encrypt for these age public keys.")] = ()


class Restore(Section, frozen=True):
    """Creates the cluster from a backup or an archive. Afterwards, source and toTime cannot change."""

    source: Annotated[Address, _about("One backup, or the backup.to of another cluster.")]
    to_time: Annotated[str, _about("A time in RFC 3339. Empty: the newest state.", max_length=64)] = ""
    strict: Annotated[bool, _about("Fail if that state was never stored, instead of restoring an earlier one.")] = False
    credentials_secret: Annotated[str, _about("A Secret with AWS_ACCESS_KEY_ID and the other AWS_ variables.")] = ""
    identity_secret: Annotated[str, _about("A Secret with an age private key under the key identity.")] = ""
    shard_numbers: Annotated[tuple[int, ...], _about("The source's shard numbers, unless they are 0, 1, 2, ...")] = ()

    @property
    def target(self) -> tuple[str, str]:
        return self.source, self.to_time


class Recovery(Section, frozen=True):
    """Forces a new cluster from one survivor after the quorum is lost. Acknowledged writes may be lost."""

    survivor: Annotated[Name, _about("The pod whose data is kept.")]
    incident: Annotated[Text, _about("The value of status.incident, so that the request applies only once.")]


def _default_resources() -> Json:
    return {"requests": {"cpu": "250m", "memory": "1Gi"}, "limits": {"memory": "2Gi"}}


class ClusterSpec(Section, frozen=True):
    """A raftkv cluster."""

    image: Text
    secret_name: Annotated[Name, _about("A Secret with password and peer-secret. Edit it to rotate them.")]
    replicas: Annotated[int, _about("The number of members of each shard.", ge=1, le=9)] = 3
    shards: Annotated[int, _about("The number of shards.", ge=1, le=100)] = 1
    paused: Annotated[bool, _about("Only report the status, and change nothing.")] = False
    adopt: Annotated[bool, _about("Take over the Helm release of the same name, or claims without a record.")] = False
    old_password_seconds: Annotated[int, _about("How long a replaced password stays valid.", ge=0)] = 3600
    settings: Annotated[dict[str, Any], _about("Server settings by name, such as {maxmemory_policy: tier}.")] = {}
    storage: Storage = Storage()
    tls: Tls | None = None
    proxy: Annotated[bool, _about("Serve port 10379, which looks like one standalone Redis.")] = True
    api: Api = Api()
    console: Annotated[bool, _about("Serve the web console at /console on port 9379.")] = False
    service: Service = Service()
    disruption_budget: Annotated[bool, _about("Let drains evict only one pod of a shard at a time.")] = True
    zones: Zones = Zones()
    anti_affinity: Annotated[
        Literal["preferred", "required"], _about("Whether the pods of a shard must be on different machines.")
    ] = "preferred"
    resources: Annotated[Json, _about("As in a container. Set no CPU limit.")] = field(
        default_factory=_default_resources
    )
    node_selector: dict[str, str] = {}
    tolerations: tuple[Json, ...] = ()
    image_pull_policy: Literal["Always", "IfNotPresent", "Never"] = "IfNotPresent"
    image_pull_secrets: tuple[Name, ...] = ()
    service_account_name: Annotated[str, _about("For access to object storage by web identity.")] = ""
    backup: Backup | None = None
    restore: Restore | None = None
    recovery: Recovery | None = None


class BackupSpec(Section, frozen=True):
    """One backup of a cluster, with the credentials and recipients of its spec.backup."""

    cluster: Annotated[Name, _about("A RaftkvCluster in this namespace.")]
    to: Annotated[Address | None, _about("The backup's address. Default: below the cluster's backup.to.")] = None


CHECKED_SPECS: Final = {
    CLUSTER: Annotated[
        ClusterSpec,
        rules(
            ("!has(self.restore) || has(oldSelf.restore)", "restore applies only to a new cluster; create one"),
            ("!(has(self.restore) && self.adopt)", "adopt and restore exclude each other"),
        ),
    ],
    BACKUP: Annotated[BackupSpec, rules(("self == oldSelf", "a backup cannot be changed; create another"))],
}
"""The spec of each kind, with the rules between its fields."""
