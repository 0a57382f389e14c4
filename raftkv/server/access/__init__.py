"""Enforces the cluster's ACL users (:mod:`raftkv.access`) on this node's connections, and writes the audit log."""

from raftkv.server.access.access_control import AccessControl, session_signature
from raftkv.server.access.acl_replicator import AclReplicator, Edit
from raftkv.server.access.bootstrap import BootstrapUsers, load_bootstrap_users
from raftkv.server.access.files import read_acl_file, write_acl_file
from raftkv.server.access.node_secrets import NodeSecrets

__all__ = [
    "AccessControl",
    "AclReplicator",
    "BootstrapUsers",
    "Edit",
    "NodeSecrets",
    "load_bootstrap_users",
    "read_acl_file",
    "session_signature",
    "write_acl_file",
]
