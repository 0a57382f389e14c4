"""The steps that a pass can take. Each can be repeated without harm."""

from __future__ import annotations

from dataclasses import dataclass, field

from raftkv.operator.spec import Json


@dataclass(frozen=True, slots=True)
class Apply:
    """Create or update an object by server-side apply."""

    body: Json = field(repr=False)
    event: str = ""


@dataclass(frozen=True, slots=True)
class Patch:
    """Merge fields into an object that something else has created."""

    kind: str
    name: str
    fields: Json
    event: str = ""


@dataclass(frozen=True, slots=True)
class Delete:
    """Delete an object. With ``orphan``, its pods keep running."""

    kind: str
    name: str
    event: str = ""
    orphan: bool = False


@dataclass(frozen=True, slots=True)
class Restart:
    """Delete a pod if its shard's leader grants a restart permit. The guard makes it of a Delete."""

    shard: int
    pod: str
    event: str


@dataclass(frozen=True, slots=True)
class SetMembers:
    """Disconnect the clients of the other pods, and give autopilot the desired members."""

    shard: int
    members: dict[str, str]
    event: str


@dataclass(frozen=True, slots=True)
class ChangeShards:
    """Start a plan with RAFT.SHARDS, unless its dry run has a warning."""

    words: tuple[str | int, ...]
    event: str


Step = Apply | Patch | Delete | Restart | SetMembers | ChangeShards


@dataclass(slots=True)
class Progress:
    """Collects the steps of a pass, and the reasons why the cluster does not match its spec yet."""

    steps: list[Step] = field(default_factory=list)
    waiting: list[str] = field(default_factory=list)
    events: list[str] = field(default_factory=list)
    """What the changes of the record mean."""
