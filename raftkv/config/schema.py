# ruff: noqa: RUF009 -- _setting() is dataclasses.field() with our metadata: a declaration, not a shared value
"""Declares every setting as a field of :class:`SettingsSchema`.

Environment variables, flags, help text, CONFIG GET and SET, validation and ``docs/reference/configuration.md`` are all generated
from these declarations (:data:`SETTINGS`).
"""

from __future__ import annotations

from dataclasses import MISSING, dataclass, field, fields
from pathlib import Path
from typing import Any, Final, Literal, TypeVar, cast

from raftkv.config.policies import MemoryPolicy
from raftkv.util.databases import DATABASES, DATABASES_MAX
from raftkv.util.setting_types import (
    GIB,
    KIB,
    MIB,
    Address,
    Choice,
    DatabaseNames,
    Databases,
    FilePath,
    Integer,
    Location,
    Members,
    MemoryLimit,
    MemoryLimitOrAuto,
    Name,
    NamedDatabases,
    Names,
    Password,
    Secret,
    SettingType,
    Size,
    TriState,
    YesNo,
    show_size,
)
from raftkv.versions import LATEST, V1

T = TypeVar("T")

ENVIRONMENT_PREFIX: Final = "RAFTKV_"
INT31_MAX: Final = 2**31 - 1
LEADER_PRIORITY_MAX: Final = 1000
POLICIES: Final = (
    "volatile-lru",
    "volatile-lfu",
    "volatile-random",
    "volatile-ttl",
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-random",
    "noeviction",
)
"""Redis' eviction policies."""
LEARNED_POLICY: Final = "allkeys-learned"
"""The policy that evicts the keys from which a model of the workload expects the fewest hits per byte."""
TIER_POLICY: Final = "tier"
"""The policy that moves values to disk instead of evicting keys."""
CODECS: Final = ("none", "lz4", "zstd")


@dataclass(frozen=True, slots=True)
class Setting:
    """The declaration of one setting. ``default`` holds the parsed value, not its text."""

    name: str
    default: Any
    kind: SettingType
    meaning: str
    group: str
    unit: str
    runtime: bool
    """Whether CONFIG SET can change the setting."""
    flag: str
    """The command-line flag, such as ``--listen``."""
    derived: str
    """A description of how the value is derived when it is not set. Empty if ``default`` applies."""

    @property
    def env(self) -> str:
        """The environment variable, such as ``RAFTKV_LISTEN``."""
        return ENVIRONMENT_PREFIX + self.name.upper()

    @property
    def config_name(self) -> str:
        """The name in CONFIG GET and CONFIG SET: ``slowlog-max-len``."""
        return self.name.replace("_", "-")

    @property
    def secret(self) -> bool:
        """Whether the value must never be shown."""
        return isinstance(self.kind, Password)

    @property
    def default_text(self) -> str:
        """The default in human-readable form."""
        if self.derived:
            return self.derived
        if isinstance(self.kind, Size):
            return show_size(self.default)
        return self.kind.show(self.default) or "none"

    @property
    def help_text(self) -> str:
        """One line for ``--help``: meaning, allowed values, default."""
        unit = f" in {self.unit}" if self.unit else ""
        return f"{self.meaning} Allowed: {self.kind.allowed}{unit}. Default: {self.default_text}."


def _setting(
    default: T,
    kind: SettingType,
    meaning: str,
    *,
    unit: str = "",
    runtime: bool = False,
    flag: str = "",
    derived: str = "",
) -> T:
    extra = {"kind": kind, "meaning": meaning, "unit": unit, "runtime": runtime, "flag": flag, "derived": derived}
    if isinstance(default, dict):
        return cast("T", field(default_factory=lambda: dict(default), metadata=extra))
    return field(default=default, metadata=extra)


def _node_name(allowed: str) -> Name:
    return Name(r"[a-z0-9-]{1,32}", allowed)


@dataclass(frozen=True, slots=True, kw_only=True)
class SettingsSchema:
    """The declarations of all node settings. Units are part of the names, and sizes are in bytes."""

    # -- Identity and addresses
    node_id: str = _setting(
        "n1", _node_name("1 to 32 characters of a-z 0-9 -"), "Name of this node, unique in the cluster.", flag="--id"
    )
    listen: str = _setting("127.0.0.1:7379", Address(), "Address for clients (Redis protocol).")
    peer_listen: str = _setting(
        "",
        Address(optional=True),
        "Address for the other nodes (Raft).",
        derived="this node's entry in peers, else the loopback address with listen's port + 10000",
    )
    http_listen: str = _setting(
        "",
        Address(optional=True),
        "Address for /health, /ready and /metrics.",
        derived="the loopback address with listen's port + 1000",
    )
    proxy_listen: str = _setting(
        "",
        Address(optional=True),
        "Address for Redis applications, which see one standalone Redis there, sharded or not. Off if unset.",
    )
    advertise: str = _setting(
        "",
        Address(optional=True),
        "Address advertised to clients (MOVED, CLUSTER SLOTS).",
        derived="listen; when that is a wildcard, the host of this node's entry in peers with listen's port",
    )
    peer_advertise: str = _setting(
        "",
        Address(optional=True),
        "Address advertised to peers, such as a DNS name or a NAT address. May differ from peer_listen.",
        derived="this node's entry in peers, else peer_listen",
    )
    peers: dict[str, str] = _setting(
        {},
        Members(),
        "Initial cluster members and their peer addresses, including this node. After bootstrap the log defines "
        "the membership, and these are only extra addresses to try.",
        derived="this node alone",
    )
    peer_routes: dict[str, str] = _setting(
        {},
        Members(),
        "Addresses that this node dials instead of a member's advertised address, such as a proxy, tunnel or NAT.",
    )
    join: bool = _setting(
        False,
        YesNo(),
        "Start as a new node and wait to be added to a running cluster (raftkv cluster add). Requires that cluster's "
        "cluster_id. Ignored once the node has been added.",
    )
    bootstrap: Literal["majority", "all"] = _setting(
        "majority",
        Choice(("majority", "all")),
        "How many of the nodes in peers must be up to found a new cluster. A majority first waits five seconds for the "
        "rest. With all, nodes that lost their data cannot found an empty cluster while a member with data is down. "
        "Ignored once the cluster exists.",
    )
    shard_only: bool = _setting(
        False,
        YesNo(),
        "Refuse commands for data until this node's group has become a shard. Set it on the nodes of every added shard, "
        "so that they accept no writes before they are added or after their directories are emptied.",
    )
    cluster_id: str = _setting(
        "",
        Name(r"[A-Za-z0-9_.-]{1,64}", "1 to 64 characters of A-Z a-z 0-9 _ . -", optional=True),
        "Nodes with another cluster id are refused. Set it where two clusters use the same node ids.",
        derived="c- and a hash of the sorted ids in peers",
    )
    data_dir: Path = _setting(Path("data"), FilePath(), "Directory of the log and the snapshots.", flag="--data")
    in_memory: bool = _setting(
        False,
        YesNo(),
        "Keep the files of a single node under /dev/shm instead of in data_dir, and discard all data when it stops.",
    )

    # -- Security
    requirepass: Secret = _setting(Secret(""), Password(), "Password that clients must send with AUTH.", runtime=True)
    requirepass_file: Path | None = _setting(None, FilePath(optional=True), "File that holds requirepass.")
    admin_password: Secret = _setting(
        Secret(""),
        Password(),
        "Password of the admin user, created if the cluster has never had users. Disables access without a password.",
    )
    admin_password_file: Path | None = _setting(None, FilePath(optional=True), "File that holds admin_password.")
    reset_admin: bool = _setting(
        False, YesNo(), "Recreate the admin user with admin_password at startup, to recover from a lockout."
    )
    aclfile: Path | None = _setting(
        None,
        FilePath(optional=True),
        "File for ACL LOAD and ACL SAVE. Loaded at startup if the cluster has never had users.",
    )
    acllog_max_len: int = _setting(128, Integer(0, 1_000_000), "Maximum number of ACL LOG entries.", runtime=True)
    peer_secret: Secret = _setting(
        Secret(""), Password(), "Shared secret that authenticates peers; same on every node."
    )
    peer_secret_file: Path | None = _setting(None, FilePath(optional=True), "File that holds peer_secret.")
    insecure: bool = _setting(
        False, YesNo(), "Allow listening on non-loopback addresses without a client password and peer_secret."
    )

    # -- TLS
    tls_cert_file: Path | None = _setting(
        None,
        FilePath(optional=True),
        "This node's certificate, followed by its chain. All TLS files are reloaded when they change.",
    )
    tls_key_file: Path | None = _setting(None, FilePath(optional=True), "Unencrypted private key for tls_cert_file.")
    tls_ca_cert_file: Path | None = _setting(
        None, FilePath(optional=True), "CA certificates used to verify clients and members."
    )
    tls_clients: str = _setting(
        "",
        TriState(),
        "TLS for clients; optional accepts TLS and plaintext on the same port.",
        derived="yes with tls_cert_file",
    )
    tls_peers: str = _setting(
        "",
        TriState(),
        "Mutual TLS between members; optional uses it with members that support it, for a rolling switch.",
        derived="yes with tls_cert_file or tls_peer_cert_file; no for a single node that has no authority's file",
    )
    tls_http: str = _setting("", TriState(), "TLS at http_listen.", derived="yes with tls_cert_file")
    tls_migrate: str = _setting(
        "", TriState(Choice(("no", "yes"))), "Use TLS for MIGRATE connections.", derived="yes if tls_clients is"
    )
    tls_auth_clients: str = _setting("no", TriState(), "Whether clients must present a certificate.")
    tls_auth_clients_user: Literal["off", "cn"] = _setting(
        "off", Choice(("off", "cn")), "cn authenticates a client as the user named by its certificate's common name."
    )
    tls_peer_domain: str = _setting(
        "nodes.raftkv.internal",
        Name(r"[a-z0-9-]+(\.[a-z0-9-]+)*", "a DNS name in lower case"),
        "A member's certificate must have the DNS name NODE_ID.DOMAIN or *.DOMAIN. Never issue such a name to a client.",
    )
    tls_peer_cert_file: Path | None = _setting(None, FilePath(optional=True), "Replaces tls_cert_file between members.")
    tls_peer_key_file: Path | None = _setting(None, FilePath(optional=True), "Private key for tls_peer_cert_file.")
    tls_peer_ca_cert_file: Path | None = _setting(
        None, FilePath(optional=True), "Replaces tls_ca_cert_file between members."
    )

    # -- Clients
    redirect: Literal["forward", "moved"] = _setting(
        "forward",
        Choice(("forward", "moved")),
        "How a follower handles a standard Redis client's command: forward it to the leader, or reply MOVED.",
        runtime=True,
    )
    cluster_enabled: bool = _setting(
        True,
        YesNo(),
        "Present the node as part of a Redis Cluster. If off, it appears as a standalone Redis: see Clients that look for a cluster.",
    )
    cluster_masters: Literal["leader", "all"] = _setting(
        "leader",
        Choice(("leader", "all")),
        "Which members the slot map shows as masters: the leader, with its peers as replicas; or every voter, each "
        "with a share of the slots.",
        runtime=True,
    )
    maxclients: int = _setting(10_000, Integer(1, 1_000_000), "Maximum number of client connections.", runtime=True)
    timeout: int = _setting(
        0,
        Integer(0, INT31_MAX),
        "Disconnect a client after this much idle time; 0: never.",
        unit="seconds",
        runtime=True,
    )
    tcp_backlog: int = _setting(511, Integer(1, 65_535), "Maximum number of connections waiting to be accepted.")
    client_query_buffer_limit: int = _setting(
        GIB, Size(MIB, 64 * GIB), "Disconnect a client whose query buffer exceeds this size.", runtime=True
    )
    client_output_buffer_limit: int = _setting(
        256 * MIB,
        Size(MIB, 64 * GIB),
        "Disconnect a client whose unread replies exceed this size. Read larger values in parts (GETRANGE). "
        "The default is lower on a node with little RAM.",
        runtime=True,
    )
    maxmemory_clients: int | str = _setting(
        "auto",
        MemoryLimitOrAuto(),
        "Disconnect the largest clients when all clients' buffers together exceed this size; 0: no limit. auto is an "
        "eighth of the RAM (less below 256 MiB), and does not count the largest client while the node has that much "
        "RAM left.",
        runtime=True,
    )
    redis_replica_json: str = _setting(
        "string",
        Choice(("string", "module")),
        "How JSON documents are sent to a Redis replica: as strings, or as the RedisJSON module type. "
        "With module, a replica that lacks RedisJSON cannot load any data.",
    )
    notify_keyspace_events: str = _setting(
        "",
        Name("[KEg$lshzxetdnmA]*", "some of the letters KEg$lshzxetdnmA", optional=True),
        "Publish keyspace notifications, as in Redis. Adds overhead to every write. CONFIG SET changes it on all nodes "
        "of all shards.",
        runtime=True,
    )
    pubsub_output_buffer_limit: int = _setting(
        32 * MIB,
        Size(MIB, 64 * GIB),
        "Disconnect a client whose unread pub/sub messages exceed this size.",
        runtime=True,
    )
    proto_max_bulk_len: int = _setting(
        512 * MIB, Size(MIB, 4 * GIB), "Maximum size of a single command argument.", runtime=True
    )
    max_request_bytes: int = _setting(
        0,
        Size(0, 64 * GIB),
        "Reject a command or transaction above this size (OOM); 0: no limit. A node with little RAM starts with a limit.",
        runtime=True,
    )
    slowlog_log_slower_than: int = _setting(
        10_000,
        Integer(-1, 2**63 - 1),
        "Record commands slower than this in SLOWLOG; 0: all, -1: none.",
        unit="microseconds",
        runtime=True,
    )
    slowlog_max_len: int = _setting(128, Integer(0, 1_000_000), "Maximum number of SLOWLOG entries.", runtime=True)
    tracking_table_max_keys: int = _setting(
        1_000_000,
        Integer(0, 2**63 - 1),
        "Beyond this many keys under CLIENT TRACKING, invalidate the oldest. With 0, only the spare RAM limits them.",
        runtime=True,
    )
    analytics: bool = _setting(
        True, YesNo(), "Sample key accesses for ANALYZE, HOTKEYS, SUGGEST-TTL and ANOMALIES.", runtime=True
    )
    request_timeout_ms: int = _setting(
        5_000,
        Integer(10, 3_600_000),
        "Reply UNKNOWN to a write whose outcome is not known within this time. The write may still take effect.",
        unit="milliseconds",
        runtime=True,
    )
    script_time_limit_s: int = _setting(
        60,
        Integer(1, 31_536_000),
        "Abort a command or transaction that runs Lua code and has used this much CPU time in all its attempts.",
        unit="seconds",
        runtime=True,
    )
    session_ttl_s: int = _setting(
        3_600,
        Integer(1, 31_536_000),
        "Expire an idle client session (exactly-once retries) after this time; same on every node.",
        unit="seconds",
    )

    # -- HTTP API
    api_listen: str = _setting("", Address(optional=True), "Address of the HTTP data API. The API is off if unset.")
    grpc_listen: str = _setting(
        "", Address(optional=True), "Address of the gRPC API, which needs the extra grpc. It is off if unset."
    )
    api_hosts: tuple[str, ...] = _setting(
        (),
        Names(r"\*|[a-z0-9_.-]+", "host names without a port, with commas between them, or * for any"),
        "Host names that the API accepts, in addition to IP addresses, localhost and the hosts of api_listen and advertise.",
        runtime=True,
    )
    api_origins: tuple[str, ...] = _setting(
        (),
        Names(
            r"[a-z][a-z0-9+.-]*://[a-z0-9_.:\[\]-]+", "scheme://host or scheme://host:port, with commas between them"
        ),
        "Origins of the web pages that may use the API (CORS).",
        runtime=True,
    )
    api_max_body_bytes: int = _setting(
        8 * MIB, Size(KIB, 512 * MIB), "Maximum size of an HTTP request body or a gRPC request.", runtime=True
    )
    api_max_connections: int = _setting(
        512, Integer(1, 1_000_000), "Maximum number of HTTP API connections, and also of gRPC connections."
    )
    console: str = _setting(
        "auto",
        TriState(Choice(("auto", "yes", "no"))),
        "Serve the web console at /console on api_listen. auto: only if that is a loopback address.",
        runtime=True,
    )
    idempotency_window_s: int = _setting(
        600,
        Integer(1, 86_400),
        "Keep an idempotency key at least this long, and up to a day if space allows.",
        unit="seconds",
        runtime=True,
    )
    idempotency_max_bytes: int = _setting(
        64 * MIB, Size(KIB, GIB), "Memory for idempotency keys and their replies; same on every node.", runtime=True
    )

    # -- Plugins
    plugin_threads: int = _setting(
        4,
        Integer(1, 64),
        "Maximum number of plugin functions that this node runs at once. Further calls wait."
        " The default is lower on a node with little RAM.",
    )
    plugin_max_fuel: int = _setting(
        500_000_000,
        Integer(1, 10**15),
        "Fuel limit for one run of a plugin, about one unit per instruction.",
        runtime=True,
    )
    plugin_timeout_ms: int = _setting(
        2000,
        Integer(1, 600_000),
        "Time limit for one run of a plugin, not counting the waits for its reads.",
        unit="milliseconds",
        runtime=True,
    )
    plugin_max_memory_bytes: int = _setting(
        64 * MIB,
        Size(64 * KIB, 2 * GIB),
        "Maximum linear memory of one plugin run, in addition to maxmemory."
        " The default is lower on a node with little RAM.",
        runtime=True,
    )
    plugin_max_stack_bytes: int = _setting(512 * KIB, Size(16 * KIB, MIB), "Maximum stack size of one plugin run.")
    plugin_max_table_elements: int = _setting(
        10_000,
        Integer(0, 1_000_000),
        "Maximum number of elements in each of a plugin's tables (at most four).",
        runtime=True,
    )
    plugin_max_host_calls: int = _setting(
        4096, Integer(1, 100_000), "Maximum number of host function calls in one plugin run.", runtime=True
    )
    plugin_max_input_bytes: int = _setting(
        8 * MIB,
        Size(KIB, 256 * MIB),
        "Maximum size of the arguments and read replies that one plugin run receives."
        " The default is lower on a node with little RAM.",
        runtime=True,
    )
    plugin_max_output_bytes: int = _setting(
        4 * MIB,
        Size(KIB, 32 * MIB),
        "Maximum size of the commands and reply that one plugin run produces."
        " The default is lower on a node with little RAM.",
        runtime=True,
    )
    plugin_max_retries: int = _setting(
        16,
        Integer(0, 1000),
        "Maximum number of retries of a plugin call after other clients change its keys.",
        runtime=True,
    )
    plugin_max_module_bytes: int = _setting(
        4 * MIB, Size(KIB, 16 * MIB), "Largest module that PLUGIN.LOAD accepts.", runtime=True
    )
    plugin_compile_timeout_ms: int = _setting(
        8000,
        Integer(1, 600_000),
        "Time limit for compiling a module, in a child process.",
        unit="milliseconds",
        runtime=True,
    )

    # -- Replication
    election_timeout_ms: int = _setting(
        400,
        Integer(50, 600_000),
        "A follower starts an election after receiving nothing from its leader for one to two times this long.",
        unit="milliseconds",
    )
    heartbeat_ms: int = _setting(
        50,
        Integer(5, 60_000),
        "Interval between the heartbeats of a leader. After a second without requests it is up to twice as long, but "
        "at most a quarter of election_timeout_ms.",
        unit="milliseconds",
    )
    spare_follower_delay_ms: int = _setting(
        10,
        Integer(0, 1000),
        "Under load, followers that a majority does not need get new entries in one batch per this interval (at most "
        "heartbeat_ms), which saves CPU time and syncs. A stalled follower delays writes once by this long. 0 sends "
        "every entry to all followers at once.",
        unit="milliseconds",
    )
    read_lease: bool = _setting(
        False,
        YesNo(),
        "Let the leader serve reads without a quorum round trip, for 90% of election_timeout_ms after a quorum last "
        "responded. Safe only if clocks can be trusted: see Read lease.",
    )
    zone: str = _setting(
        "",
        Name(r"[A-Za-z0-9_.-]{1,63}", "1 to 63 characters of A-Z a-z 0-9 _ . -", optional=True),
        "The failure domain of this node, such as an availability zone. The status warns if losing one zone would lose "
        "the quorum.",
        runtime=True,
    )
    leader_priority: int = _setting(
        0,
        Integer(0, LEADER_PRIORITY_MAX),
        "Leadership moves to the healthy voter with the highest priority. Any voter can still be elected.",
        runtime=True,
    )
    max_batch_bytes: int = _setting(
        8 * MIB,
        Size(64 * KIB, 512 * MIB),
        "Maximum size of the commands batched into one log entry. A larger command gets its own entry. "
        "The default is lower on a node with little RAM.",
    )
    max_pending_bytes: int = _setting(
        256 * MIB,
        Size(MIB, 64 * GIB),
        "Reject writes (TRYAGAIN) while uncommitted data exceeds this size. The default is lower on a node with little RAM.",
    )
    max_cluster_version: int = _setting(
        LATEST,
        Integer(V1, LATEST),
        "Keep the cluster version from rising above this, so that a downgrade stays possible. It never lowers the version.",
    )
    digest_interval: int = _setting(
        4_096,
        Integer(1, INT31_MAX),
        "Log entries between comparisons of replica state digests. Limited to 0.5% of a core, but done every ten minutes unless a snapshot needs the RAM.",
    )

    databases: dict[str, int] = _setting(
        {},
        DatabaseNames(DATABASES, DATABASES_MAX),
        "The number of databases, and their names for SELECT, `raftkv cli -n` and the Python client; same on every node. "
        "There are 16, or as many as the names need. The cluster keeps the highest number that any node has asked for.",
    )
    create_databases: bool = _setting(
        False,
        YesNo(),
        "Create a database when a client selects an unknown name; same on every node. The name is permanent.",
    )

    # -- Memory
    maxmemory: int | str = _setting(
        0,
        MemoryLimit(),
        "Memory limit for the data; 0: no limit. The lowest value among the members applies.",
        runtime=True,
    )
    maxmemory_policy: str = _setting(
        "noeviction",
        MemoryPolicy((*POLICIES, LEARNED_POLICY, TIER_POLICY), POLICIES),
        "Eviction policy at the memory limit; tier moves cold values to disk instead of evicting keys, and function:NAME "
        "asks a stored Lua function. If no memory can be freed, writes are rejected (OOM).",
        runtime=True,
    )
    maxmemory_samples: int = _setting(
        5,
        Integer(1, INT31_MAX),
        "Keys sampled per eviction. Values above 64 are treated as 64. An eviction function gets half as many, rounded up.",
        runtime=True,
    )
    lfu_log_factor: int = _setting(
        10, Integer(0, INT31_MAX), "Higher values need more accesses to increment a key's LFU counter.", runtime=True
    )
    lfu_decay_time: int = _setting(
        1,
        Integer(0, INT31_MAX),
        "Interval at which LFU counters are decremented; 0: never.",
        unit="minutes",
        runtime=True,
    )
    memory_warning_threshold: int = _setting(
        90,
        Integer(0, 100),
        "Warn when the data exceeds this share of maxmemory; 0: never.",
        unit="percent",
        runtime=True,
    )

    # -- Disk tier
    tier_dir: Path | None = _setting(
        None,
        FilePath(optional=True),
        "Directory of the cold values under maxmemory_policy tier. Each node needs its own: the node empties it at "
        "startup and rebuilds it from the snapshot and the log.",
        derived="tier in data_dir",
    )
    tier_compression: Literal["none", "lz4", "zstd"] = _setting(
        "lz4", Choice(CODECS), "Compression of cold values: lz4 is faster, zstd smaller."
    )

    # -- Eventual databases
    eventual: tuple[int, ...] = _setting(
        (),
        Databases(DATABASES_MAX),
        "Eventually consistent databases: every node accepts writes, even when partitioned, and replicas converge. Only an empty "
        "database can be converted, and the conversion is permanent.",
    )
    eventual_strict: bool = _setting(
        True,
        YesNo(),
        "Reject conditional writes (SETNX, SET with NX, ...) in eventual databases, where one node cannot check the condition.",
    )
    eventual_fsync: Literal["always", "everysec", "no"] = _setting(
        "everysec",
        Choice(("always", "everysec", "no")),
        "The fsync policy for eventual databases. A node recovers writes lost in a power failure from its peers.",
    )
    pending_drain_threshold: int = _setting(
        10_000,
        Integer(1, 10_000_000),
        "A member this many operations behind slows writes down, or gets a full state transfer if it reconnects.",
    )
    pending_drain_batch_size: int = _setting(
        200, Integer(1, 1_000_000), "Operations per catch-up batch sent to a member that has reconnected."
    )
    pending_drain_batch_delay_ms: int = _setting(
        20, Integer(0, 60_000), "Delay between catch-up batches.", unit="milliseconds"
    )
    pending_drain_max_errors: int = _setting(
        3, Integer(1, 1_000), "Back off from a member after this many consecutive catch-up batches fail to send."
    )
    clock_skew_max_ms: int = _setting(
        60_000,
        Integer(1, INT31_MAX),
        "Defer a peer's writes whose timestamps are further in the future than this, until the local clock catches up.",
        unit="milliseconds",
    )
    faults: bool = _setting(
        False,
        YesNo(),
        "Allow the FAULT commands, which partition this node from its peers, and the console's Faults view. For testing.",
    )

    # -- Durability
    fsync: Literal["always", "everysec", "no"] = _setting(
        "always",
        Choice(("always", "everysec", "no")),
        "When writes are synced. always: before they are acknowledged. everysec: a power failure of a majority at once loses up "
        "to one second of acknowledged writes. no: it loses what the operating system had not written yet.",
    )
    repair: Literal["auto", "manual"] = _setting(
        "auto",
        Choice(("auto", "manual")),
        "When the log is damaged: auto moves it aside and the node recovers from its peers; "
        "manual refuses to start until `raftkv repair` has been run.",
    )
    segment_bytes: int = _setting(64 * MIB, Size(MIB, GIB), "Size of one log segment file.")
    snapshot_log_bytes: int = _setting(
        256 * MIB,
        Size(MIB, 1024 * GIB),
        "Take a snapshot after this much log. At the default value or with in_memory, the log must also have grown by "
        "twice the uncompressed size of the last snapshot; any other value is a fixed threshold. Up to this amount is retained "
        "for live followers that lag. With tiering, the threshold is at least the size of the last snapshot, and twice "
        "that size is retained.",
    )
    snapshot_entries: int = _setting(
        1_000_000,
        Integer(1, INT31_MAX),
        "Take a snapshot after this many log entries. With tiering, up to four times as many if the data is large.",
    )
    log_retain_bytes: int = _setting(
        64 * MIB,
        Size(0, 1024 * GIB),
        "Log retained behind the latest snapshot, so that a returning node can catch up without a snapshot.",
    )
    disk_reserve_bytes: int = _setting(
        64 * MIB,
        Size(0, 1024 * GIB),
        "Space reserved in the data directory and released when the disk is full, so that deletions and a snapshot still "
        "succeed; 0: none.",
    )
    disk_low_bytes: int = _setting(
        256 * MIB,
        Size(0, 1024 * GIB),
        "Raise a disk alarm when free space falls below this. The whole cluster then rejects commands that may use space.",
        runtime=True,
    )
    disk_high_bytes: int = _setting(
        384 * MIB, Size(0, 1024 * GIB), "Clear the disk alarm when free space rises above this.", runtime=True
    )
    disk_slow_ms: int = _setting(
        100,
        Integer(0, INT31_MAX),
        "Warn when a log fsync takes longer than this; 0: never.",
        unit="milliseconds",
        runtime=True,
    )
    disk_stall_ms: int = _setting(
        2_000,
        Integer(0, INT31_MAX),
        "Transfer leadership when the leader's disk stalls for longer than this; 0: never.",
        unit="milliseconds",
    )
    snapshot_compression: Literal["none", "lz4", "zstd"] = _setting(
        "zstd",
        Choice(CODECS),
        "Compression of snapshots: lz4 is faster, zstd smaller. Eventual databases always use zstd, and so does a cluster "
        "below version 8.",
    )
    snapshot_level: int = _setting(3, Integer(1, 19), "zstd level of snapshots: higher is smaller and slower.")

    # -- Archive
    archive_dir: Path | str | None = _setting(
        None,
        Location(),
        "Archive of committed entries for point-in-time recovery. All nodes share an S3 prefix, or the directory in "
        "backup_to. Any other directory belongs to one node, and is best on another disk.",
    )
    archive_file_bytes: int = _setting(
        16 * MIB, Size(4 * KIB, GIB), "Close an archive file at this size, before compression."
    )
    archive_file_s: int = _setting(
        10,
        Integer(1, 86_400),
        "Close an archive file after this time. Until then its entries exist only in the log.",
        unit="seconds",
    )
    archive_base_s: int = _setting(
        86_400,
        Integer(60, INT31_MAX),
        "Interval between base snapshots in the archive. A restore replays the entries after a base.",
        unit="seconds",
    )
    archive_retain_bytes: int = _setting(
        GIB,
        Size(0, 1024 * GIB),
        "Log retained for a lagging or failing archive. Beyond this size the archive gets a gap.",
    )

    # -- Scheduled backups
    backup_to: Path | str | None = _setting(
        None, Location(), "S3 prefix or shared directory for scheduled backups. Give every node the same."
    )
    backup_interval_s: int = _setting(
        86_400, Integer(1, INT31_MAX), "Time from the start of one scheduled backup to the next.", unit="seconds"
    )
    backup_keep: int = _setting(
        7, Integer(1, 1000), "Number of scheduled backups to keep. A shared archive is kept back to the oldest."
    )
    backup_keep_s: int = _setting(
        0,
        Integer(0, INT31_MAX),
        "Also keep what a restore to this long ago needs. Without backup_to, a value above 0 prunes a shared archive.",
        unit="seconds",
    )
    backup_recipients: tuple[str, ...] = _setting(
        (),
        Names(r"age1[02-9ac-hj-np-z]{58}", "age public keys (age1...), separated by commas"),
        "Encrypt scheduled backups and a shared archive for these keys.",
    )
    restore_test_interval_s: int = _setting(
        0,
        Integer(0, INT31_MAX),
        "How often the leader restores the shared archive in a child process and compares digests. 0 turns this off.",
        unit="seconds",
    )
    restore_test_identity_file: Path | None = _setting(
        None, FilePath(optional=True), "File with an age secret key, for restore tests of an encrypted archive."
    )

    # -- Logging
    loglevel: Literal["debug", "info", "warning", "error"] = _setting(
        "info", Choice(("debug", "info", "warning", "error")), "Minimum severity of logged messages.", runtime=True
    )
    logformat: Literal["text", "json"] = _setting("text", Choice(("text", "json")), "Format of the log lines.")
    logfile: Path | None = _setting(
        None, FilePath(optional=True), "Log to this file instead of standard error. Each node needs its own file."
    )
    logfile_rotation: Literal["daily", "hourly", "size", "none"] = _setting(
        "daily",
        Choice(("daily", "hourly", "size", "none")),
        "When to rotate the logfile: at logfile_bytes and every day or hour (UTC), at logfile_bytes only, or never.",
    )
    logfile_bytes: int = _setting(100 * MIB, Size(MIB, 1024 * GIB), "Size at which the logfile is rotated.")
    logfile_keep: int = _setting(14, Integer(1, 100_000), "Number of rotated logfiles to keep; older ones are deleted.")

    @property
    def own_archive(self) -> Path | None:
        """``archive_dir``, if it belongs to this node alone."""
        return self.archive_dir if isinstance(self.archive_dir, Path) and self.archive_dir != self.backup_to else None

    @property
    def shared_archive(self) -> Path | str | None:
        """``archive_dir``, if all nodes share it."""
        return self.archive_dir if self.own_archive is None else None

    @property
    def database_count(self) -> int:
        """The number of databases that the setting ``databases`` asks for."""
        given = self.databases.count if isinstance(self.databases, NamedDatabases) else 0
        return max(DATABASES, given, *(number + 1 for number in self.databases.values()))


GROUPS: Final = {
    "Identity and addresses": "node_id",
    "Security": "requirepass",
    "TLS": "tls_cert_file",
    "Clients": "redirect",
    "HTTP API": "api_listen",
    "Plugins": "plugin_threads",
    "Replication": "election_timeout_ms",
    "Memory": "maxmemory",
    "Disk tier": "tier_dir",
    "Eventual databases": "eventual",
    "Durability": "fsync",
    "Archive": "archive_dir",
    "Scheduled backups": "backup_to",
    "Logging": "loglevel",
}
"""Maps the title of each section of the settings reference to the first setting in that section."""


def _table() -> dict[str, Setting]:
    table = {}
    titles = {first: title for title, first in GROUPS.items()}
    group = ""
    for declared in fields(SettingsSchema):
        group = titles.get(declared.name, group)
        metadata: dict[str, Any] = dict(declared.metadata) | {
            "flag": declared.metadata["flag"] or "--" + declared.name.replace("_", "-")
        }
        default = {} if declared.default is MISSING else declared.default
        table[declared.name] = Setting(name=declared.name, default=default, group=group, **metadata)
    return table


SETTINGS: Final[dict[str, Setting]] = _table()
"""Every setting by name, in the order of the documentation."""
CLUSTER_WIDE: Final = tuple(name for name, setting in SETTINGS.items() if setting.group == "Memory")
"""The settings that CONFIG SET changes on all members."""
