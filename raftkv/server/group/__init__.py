"""One Raft group on this node: its replica, its state machine, and the components that depend on its log or links."""

from raftkv.server.group.raft_group import RaftGroup

__all__ = ["RaftGroup"]
