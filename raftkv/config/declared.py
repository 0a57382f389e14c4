# ruff: noqa: RUF009 -- _setting() is dataclasses.field() with our metadata: a declaration, not a shared value
"""The table of settings: the fields of :class:`Declared`.

Names in the environment, flags, their help, CONFIG GET and SET, the checks of values and ``docs/configuration.md`` all
derive from a field's declaration (:data:`SETTINGS`).
"""

from __future__ import annotations

from dataclasses import MISSING, dataclass, field, fields
from pathlib import Path
from typing import Any, Final, Literal, TypeVar, cast

from raftkv.config_values import (
    GIB,
    KIB,
    MIB,
    Address,
    Choice,
    DatabaseNames,
    Databases,
    Demand,
    Integer,
    Kind,
    Limit,
    Location,
    Members,
    Name,
    Names,
    Password,
    Secret,
    Size,
    YesNo,
    show_size,
)
from raftkv.versions import LATEST, V1

T = TypeVar("T")

ENVIRONMENT_PREFIX: Final = "RAFTKV_"
INT31_MAX: Final = 2**31 - 1
POLICIES: Final = (
    "volatile-lru", "volatile-lfu", "volatile-random", "volatile-ttl", "allkeys-lru", "allkeys-lfu", "allkeys-random",
    "noeviction",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Setting:
    """What is declared of one setting. Its default stands in typed form in ``default``."""

    name: str
    default: Any
    kind: Kind
    meaning: str
    group: str
    unit: str
    runtime: bool
    """Changeable with CONFIG SET."""
    flag: str
    """``--listen``."""
    derived: str
    """How the value comes about when none is given; empty when ``default`` stands."""

    @property
    def env(self) -> str:
        """``RAFTKV_LISTEN``."""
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
        """The default, for people."""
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
    default: T, kind: Kind, meaning: str, *, unit: str = "", runtime: bool = False, flag: str = "", derived: str = ""
) -> T:  # fmt: skip
    extra = {"kind": kind, "meaning": meaning, "unit": unit, "runtime": runtime, "flag": flag, "derived": derived}
    if isinstance(default, dict):
        return cast("T", field(default_factory=lambda: dict(default), metadata=extra))
    return field(default=default, metadata=extra)


def _node_name(allowed: str) -> Name:
    return Name(r"[a-z0-9-]{1,32}", allowed)


@dataclass(frozen=True, slots=True, kw_only=True)
class Declared:
    """All settings of one node, as they are declared. Units are in the names; sizes are in bytes."""

    # -- Identity and addresses
    node_id: str = _setting(
        "n1", _node_name("1 to 32 characters of a-z 0-9 -"), "Name of this node, unique in the cluster.", flag="--id"
    )
    listen: str = _setting("127.0.0.1:7379", Address(), "Address for clients (Redis protocol).")
    peer_listen: str = _setting(
        "", Address(optional=True), "Address for the other nodes (Raft).",
        derived="this node's entry in peers, else the loopback address with listen's port + 10000",
    )  # fmt: skip
    http_listen: str = _setting(
        "", Address(optional=True), "Address for /health, /ready and /metrics.",
        derived="the loopback address with listen's port + 1000",
    )  # fmt: skip
    advertise: str = _setting(
        "", Address(optional=True), "Address that clients are told (MOVED, CLUSTER SLOTS).",
        derived="listen; when that is a wildcard, the host of this node's entry in peers with listen's port",
    )  # fmt: skip
    peer_advertise: str = _setting(
        "", Address(optional=True),
        "Address where the other nodes reach this one (a DNS name, or what a NAT shows); need not be peer_listen.",
        derived="this node's entry in peers, else peer_listen",
    )  # fmt: skip
    peers: dict[str, str] = _setting(
        {}, Members(),
        "The members that the cluster begins with and their peer addresses, this node included. Later the log says "
        "who the members are, and these are only further addresses to try.",
        derived="this node alone",
    )  # fmt: skip
    peer_routes: dict[str, str] = _setting(
        {}, Members(),
        "Where this node dials a member, in place of the address that everybody knows for it: a proxy, a tunnel, a NAT.",
    )  # fmt: skip
    join: bool = _setting(
        False, YesNo(),
        "This node is new: it waits until it is added to a running cluster (raftkv cluster add). It needs the cluster_id of "
        "that cluster. No effect once it was added.",
    )  # fmt: skip
    cluster_id: str = _setting(
        "", Name(r"[A-Za-z0-9_.-]{1,64}", "1 to 64 characters of A-Z a-z 0-9 _ . -", optional=True),
        "Nodes with another cluster id are refused. Set it where two clusters use the same node ids.",
        derived="c- and a hash of the sorted ids in peers",
    )  # fmt: skip
    data_dir: Path = _setting(Path("data"), Location(), "Directory of the log and the snapshots.", flag="--data")

    # -- Security
    requirepass: Secret = _setting(Secret(""), Password(), "Password that clients give with AUTH.", runtime=True)
    requirepass_file: Path | None = _setting(None, Location(optional=True), "File that holds requirepass.")
    admin_password: Secret = _setting(
        Secret(""), Password(),
        "A cluster that never had users gets the user admin with this password. Nobody is let in without a password then.",
    )  # fmt: skip
    admin_password_file: Path | None = _setting(None, Location(optional=True), "File that holds admin_password.")
    reset_admin: bool = _setting(
        False, YesNo(), "Make the user admin anew at this start, with admin_password: for who is locked out."
    )
    aclfile: Path | None = _setting(
        None, Location(optional=True), "File of ACL LOAD and ACL SAVE. A cluster that never had users gets those in it."
    )
    acllog_max_len: int = _setting(128, Integer(0, 1_000_000), "Entries that ACL LOG keeps.", runtime=True)
    peer_secret: Secret = _setting(Secret(""), Password(), "Secret that nodes prove to each other; same on every node.")
    peer_secret_file: Path | None = _setting(None, Location(optional=True), "File that holds peer_secret.")
    insecure: bool = _setting(
        False, YesNo(), "Allow addresses that are not loopback without a password for clients and peer_secret."
    )

    # -- TLS
    tls_cert_file: Path | None = _setting(
        None, Location(optional=True), "This node's certificate, then its chain. All TLS files are read again when they change."
    )  # fmt: skip
    tls_key_file: Path | None = _setting(None, Location(optional=True), "Its private key, not encrypted.")
    tls_ca_cert_file: Path | None = _setting(
        None, Location(optional=True), "Authorities whose certificates are accepted from clients and members."
    )
    tls_clients: str = _setting(
        "", Demand(), "TLS for clients; optional: with and without, on the same port.", derived="yes with tls_cert_file"
    )
    tls_peers: str = _setting(
        "", Demand(), "Mutual TLS between members; optional: with all that speak it, while a cluster changes over.",
        derived="yes with tls_cert_file or tls_peer_cert_file; no for a single node that has no authority's file",
    )  # fmt: skip
    tls_http: str = _setting("", Demand(), "TLS at http_listen.", derived="yes with tls_cert_file")
    tls_migrate: str = _setting(
        "", Demand(Choice(("no", "yes"))), "MIGRATE reaches its target by TLS.", derived="yes if tls_clients is"
    )
    tls_auth_clients: str = _setting("no", Demand(), "Whether clients must show a certificate.")
    tls_auth_clients_user: Literal["off", "cn"] = _setting(
        "off", Choice(("off", "cn")), "cn: a client is logged in as the user in its certificate's common name."
    )
    tls_peer_domain: str = _setting(
        "nodes.raftkv.internal", Name(r"[a-z0-9-]+(\.[a-z0-9-]+)*", "a DNS name in lower case"),
        "A member's certificate has the DNS name NODE_ID.DOMAIN, or the wildcard of this domain. Give no client such a name.",
    )  # fmt: skip
    tls_peer_cert_file: Path | None = _setting(None, Location(optional=True), "Replaces tls_cert_file between members.")
    tls_peer_key_file: Path | None = _setting(None, Location(optional=True), "Its private key.")
    tls_peer_ca_cert_file: Path | None = _setting(
        None, Location(optional=True), "Replaces tls_ca_cert_file between members."
    )

    # -- Clients
    redirect: Literal["forward", "moved"] = _setting(
        "forward", Choice(("forward", "moved")),
        "What a follower does with a plain client's command: forward it to the leader, or answer MOVED.", runtime=True,
    )  # fmt: skip
    cluster_enabled: bool = _setting(
        True, YesNo(),
        "Look like a node of a Redis Cluster to clients that ask. Without it, like one Redis: see Clients that look for a cluster.",
    )  # fmt: skip
    cluster_masters: Literal["leader", "all"] = _setting(
        "leader", Choice(("leader", "all")),
        "Which members the cluster's map shows as masters: the leader, with the others as its replicas; or every voter, each "
        "with a share of the slots.",
        runtime=True,
    )  # fmt: skip
    maxclients: int = _setting(10_000, Integer(1, 1_000_000), "Most client connections at once.", runtime=True)
    timeout: int = _setting(
        0, Integer(0, INT31_MAX), "Close a client that was idle for this time; 0: never.", unit="seconds", runtime=True
    )
    tcp_backlog: int = _setting(511, Integer(1, 65_535), "Most connections that may wait to be accepted.")
    client_query_buffer_limit: int = _setting(
        GIB, Size(MIB, 64 * GIB), "Close a client whose unfinished commands take more than this.", runtime=True
    )
    client_output_buffer_limit: int = _setting(
        256 * MIB,
        Size(MIB, 64 * GIB),
        "Close a client that leaves more than this of its replies unread. Read larger values in parts (GETRANGE).",
        runtime=True,
    )
    redis_replica_json: str = _setting(
        "string", Choice(("string", "module")),
        "What a Redis that follows this node gets of a JSON document: its text as a string, or the type of RedisJSON, "
        "without which that Redis then loads nothing.",
    )  # fmt: skip
    notify_keyspace_events: str = _setting(
        "", Name("[KEg$lshzxetdnmA]*", "some of the letters KEg$lshzxetdnmA", optional=True),
        "Tell subscribers of this node what happens to keys, as Redis does; each write costs more then.", runtime=True,
    )  # fmt: skip
    pubsub_output_buffer_limit: int = _setting(
        32 * MIB, Size(MIB, 64 * GIB), "Close a client that leaves more than this of the messages for it unread.",
        runtime=True,
    )  # fmt: skip
    proto_max_bulk_len: int = _setting(
        512 * MIB, Size(MIB, 4 * GIB), "Longest single argument of a command.", runtime=True
    )
    slowlog_log_slower_than: int = _setting(
        10_000, Integer(-1, 2**63 - 1), "Commands that took longer than this are in SLOWLOG; 0: all, -1: none.",
        unit="microseconds", runtime=True,
    )  # fmt: skip
    slowlog_max_len: int = _setting(128, Integer(0, 1_000_000), "Entries that SLOWLOG keeps.", runtime=True)
    analytics: bool = _setting(
        True, YesNo(), "Observe which keys clients use, for ANALYZE, HOTKEYS, SUGGEST-TTL and ANOMALIES.", runtime=True
    )
    request_timeout_ms: int = _setting(
        5_000, Integer(10, 3_600_000),
        "Answer UNKNOWN for a write that was not decided within this time: it may still take effect.",
        unit="milliseconds", runtime=True,
    )  # fmt: skip
    session_ttl_s: int = _setting(
        3_600, Integer(1, 31_536_000),
        "Forget an idle client session (exactly-once retries) after this time; same on every node.", unit="seconds",
    )  # fmt: skip

    # -- HTTP API
    api_listen: str = _setting("", Address(optional=True), "Address for data over HTTP; without one that is off.")
    api_hosts: tuple[str, ...] = _setting(
        (), Names(r"\*|[a-z0-9_.-]+", "host names without a port, with commas between them, or * for any"),
        "Names that the API is called by, besides addresses, localhost and the hosts of api_listen and advertise.",
        runtime=True,
    )  # fmt: skip
    api_origins: tuple[str, ...] = _setting(
        (), Names(r"[a-z][a-z0-9+.-]*://[a-z0-9_.:\[\]-]+", "scheme://host or scheme://host:port, with commas between them"),
        "Origins of the web pages that may use the API (CORS).", runtime=True,
    )  # fmt: skip
    api_max_body_bytes: int = _setting(8 * MIB, Size(KIB, 512 * MIB), "Largest body of a request.", runtime=True)
    api_max_connections: int = _setting(512, Integer(1, 1_000_000), "Most connections to the API at once.")
    idempotency_window_s: int = _setting(
        600, Integer(1, 86_400), "Keep an idempotency key at least this long; while there is room, a day.",
        unit="seconds", runtime=True,
    )  # fmt: skip
    idempotency_max_bytes: int = _setting(
        64 * MIB, Size(KIB, GIB), "Room for idempotency keys and their replies. Give all nodes the same.", runtime=True
    )

    # -- Replication
    election_timeout_ms: int = _setting(
        400, Integer(50, 600_000),
        "A follower starts an election after hearing nothing from its leader for one to two times this long.",
        unit="milliseconds",
    )  # fmt: skip
    heartbeat_ms: int = _setting(
        50,
        Integer(5, 60_000),
        "How often a leader that has nothing else to send tells its followers that it is there.",
        unit="milliseconds",
    )
    read_lease: bool = _setting(
        False, YesNo(),
        "Let a leader answer reads without asking the others, for nine tenths of election_timeout_ms after they last "
        "answered. Only where clocks can be trusted: see Read lease.",
    )  # fmt: skip
    max_batch_bytes: int = _setting(
        8 * MIB,
        Size(64 * KIB, 512 * MIB),
        "Most bytes of commands that share one log entry; a larger command gets an entry of its own.",
    )
    max_pending_bytes: int = _setting(
        256 * MIB, Size(MIB, 64 * GIB), "Refuse writes (TRYAGAIN) while more than this waits to be committed."
    )
    max_cluster_version: int = _setting(
        LATEST,
        Integer(V1, LATEST),
        "Keep the cluster version from rising above this, so that a downgrade stays possible. It never lowers the version.",
    )
    digest_interval: int = _setting(
        4_096,
        Integer(1, INT31_MAX),
        "Compare the states of the replicas every so many log entries, as far as 0.5% of a core allows; at least every ten minutes.",
    )

    databases: dict[str, int] = _setting(
        {},
        DatabaseNames(16),
        "Names of databases, for SELECT, `raftkv cli -n` and our client. Give all nodes the same.",
    )

    # -- Memory
    maxmemory: int | str = _setting(
        0, Limit(), "Most memory that the data may take; 0: no limit. The lowest of all members counts.", runtime=True
    )
    maxmemory_policy: str = _setting(
        "noeviction", Choice(POLICIES), "Which keys are evicted at the limit; when none may be, writes are refused (OOM).",
        runtime=True,
    )  # fmt: skip
    maxmemory_samples: int = _setting(
        5,
        Integer(1, INT31_MAX),
        "Keys that are compared for each that is evicted; more than 64 count as 64.",
        runtime=True,
    )
    lfu_log_factor: int = _setting(
        10, Integer(0, INT31_MAX), "The higher, the more uses it takes to raise a key's LFU counter.", runtime=True
    )
    lfu_decay_time: int = _setting(
        1, Integer(0, INT31_MAX), "LFU counters fall by one this often; 0: never.", unit="minutes", runtime=True
    )
    memory_warning_threshold: int = _setting(
        90,
        Integer(0, 100),
        "Warn when the data takes more than this of maxmemory; 0: never.",
        unit="percent",
        runtime=True,
    )

    # -- Eventual databases
    eventual: tuple[int, ...] = _setting(
        (), Databases(16),
        "Databases in which every node takes writes at any time, cut off or not, and all come to the same. Only an empty "
        "database can become one, and then it stays one.",
    )  # fmt: skip
    eventual_strict: bool = _setting(
        True,
        YesNo(),
        "Refuse commands there that mean: if nobody else has (SETNX, SET with NX, ...). One node cannot know.",
    )
    eventual_fsync: Literal["always", "everysec", "no"] = _setting(
        "everysec", Choice(("always", "everysec", "no")),
        "As fsync, for these databases. What a node loses in a power failure it gets back from the others.",
    )  # fmt: skip
    pending_drain_threshold: int = _setting(
        10_000, Integer(1, 10_000_000), "A member that lacks more operations than this gets the data itself instead."
    )
    pending_drain_batch_size: int = _setting(
        200, Integer(1, 1_000_000), "So many operations at once go to a member that is back."
    )
    pending_drain_batch_delay_ms: int = _setting(
        20, Integer(0, 60_000), "Pause between two of these batches.", unit="milliseconds"
    )
    pending_drain_max_errors: int = _setting(
        3, Integer(1, 1_000), "After so many batches in a row that do not leave, the member is left alone for a while."
    )
    clock_skew_max_ms: int = _setting(
        60_000, Integer(1, INT31_MAX),
        "Writes that another node's clock dates further ahead than this are not taken before their time has come.",
        unit="milliseconds",
    )  # fmt: skip
    faults: bool = _setting(
        False, YesNo(), "Allow FAULT CUT and FAULT HEAL, which cut this node off from others: for trying things out."
    )

    # -- Durability
    fsync: Literal["always", "everysec", "no"] = _setting(
        "always", Choice(("always", "everysec", "no")),
        "When writes are synced. always: before they are acknowledged. everysec: a power failure of a majority at once loses up "
        "to one second of acknowledged writes. no: it loses what the operating system had not written yet.",
    )  # fmt: skip
    repair: Literal["auto", "manual"] = _setting(
        "auto", Choice(("auto", "manual")), "When the log is damaged: auto sets it aside, and the others take the node back; "
        "manual refuses to start until `raftkv repair` was run.",
    )  # fmt: skip
    segment_bytes: int = _setting(64 * MIB, Size(MIB, GIB), "Size of one file of the log.")
    snapshot_log_bytes: int = _setting(
        256 * MIB, Size(MIB, 1024 * GIB),
        "Take a snapshot after this much log. As much log may be kept for live followers that are behind.",
    )  # fmt: skip
    snapshot_entries: int = _setting(1_000_000, Integer(1, INT31_MAX), "Take a snapshot after so many log entries.")
    log_retain_bytes: int = _setting(
        64 * MIB,
        Size(0, 1024 * GIB),
        "Log kept although a snapshot covers it, so that a node that was away needs no snapshot.",
    )
    disk_reserve_bytes: int = _setting(
        64 * MIB, Size(0, 1024 * GIB),
        "Space claimed in the data directory and given back when the disk is full, so that deletions and a snapshot still "
        "find room; 0: none.",
    )  # fmt: skip
    disk_low_bytes: int = _setting(
        256 * MIB, Size(0, 1024 * GIB),
        "With less free space than this the node raises an alarm: the whole cluster refuses commands that may take space.",
        runtime=True,
    )  # fmt: skip
    disk_high_bytes: int = _setting(
        384 * MIB, Size(0, 1024 * GIB), "With more free space than this the node clears its alarm.", runtime=True
    )
    disk_slow_ms: int = _setting(
        100, Integer(0, INT31_MAX), "Warn of syncs of the log that take longer than this; 0: never.", unit="milliseconds",
        runtime=True,
    )  # fmt: skip
    disk_stall_ms: int = _setting(
        2_000, Integer(0, INT31_MAX), "A leader whose log waits for its disk for longer than this hands leadership over; 0: never.",
        unit="milliseconds",
    )  # fmt: skip
    snapshot_level: int = _setting(3, Integer(1, 19), "zstd level of snapshots: higher is smaller and slower.")

    # -- Archive
    archive_dir: Path | None = _setting(
        None, Location(optional=True),
        "Directory into which committed entries are archived, for going back in time. Each node needs its own, best on another disk.",
    )  # fmt: skip
    archive_file_bytes: int = _setting(
        16 * MIB, Size(4 * KIB, GIB), "Close a file of the archive when it holds this much, before compression."
    )
    archive_file_s: int = _setting(
        10, Integer(1, 86_400), "Close a file of the archive after this time. Until then its entries are in the log only.",
        unit="seconds",
    )  # fmt: skip
    archive_base_s: int = _setting(
        86_400, Integer(60, INT31_MAX), "Put a snapshot into the archive this often; a restore replays what follows it.",
        unit="seconds",
    )  # fmt: skip
    archive_retain_bytes: int = _setting(
        GIB, Size(0, 1024 * GIB), "Log kept for an archive that lags or fails; beyond it the archive gets a gap."
    )

    # -- Logging
    loglevel: Literal["debug", "info", "warning", "error"] = _setting(
        "info", Choice(("debug", "info", "warning", "error")), "Least severe messages that are logged.", runtime=True
    )
    logformat: Literal["text", "json"] = _setting("text", Choice(("text", "json")), "Form of the log lines.")
    logfile: Path | None = _setting(
        None, Location(optional=True), "File for the log lines, in place of standard error. Give each node its own."
    )
    logfile_rotation: Literal["daily", "hourly", "size", "none"] = _setting(
        "daily", Choice(("daily", "hourly", "size", "none")),
        "When a new logfile begins: at logfile_bytes and with each day or hour (UTC), at logfile_bytes only, or never.",
    )  # fmt: skip
    logfile_bytes: int = _setting(100 * MIB, Size(MIB, 1024 * GIB), "Size at which a new logfile begins.")
    logfile_keep: int = _setting(14, Integer(1, 100_000), "Earlier logfiles that are kept; older ones are deleted.")


GROUPS: Final = {
    "Identity and addresses": "node_id",
    "Security": "requirepass",
    "TLS": "tls_cert_file",
    "Clients": "redirect",
    "HTTP API": "api_listen",
    "Replication": "election_timeout_ms",
    "Memory": "maxmemory",
    "Eventual databases": "eventual",
    "Durability": "fsync",
    "Archive": "archive_dir",
    "Logging": "loglevel",
}
"""Title to its first setting."""


def _table() -> dict[str, Setting]:
    table = {}
    titles = {first: title for title, first in GROUPS.items()}
    group = ""
    for one in fields(Declared):
        group = titles.get(one.name, group)
        made: dict[str, Any] = dict(one.metadata) | {"flag": one.metadata["flag"] or "--" + one.name.replace("_", "-")}
        default = {} if one.default is MISSING else one.default
        table[one.name] = Setting(name=one.name, default=default, group=group, **made)
    return table


SETTINGS: Final[dict[str, Setting]] = _table()
"""Every setting by name, in the order of the documentation."""
CLUSTER_WIDE: Final = tuple(name for name, one in SETTINGS.items() if one.group == "Memory")
"""CONFIG SET changes these for all members."""
