"""Enforces the cluster's ACL users (:mod:`raftkv.access`) on this node's connections, and writes the audit log."""

from raftkv.server.access.beginning import Beginning, begin
from raftkv.server.access.files import read_acl_file, write_acl_file
from raftkv.server.access.guard import Guard, signature
from raftkv.server.access.registrar import Edit, Registrar

__all__ = [
    "Beginning",
    "Edit",
    "Guard",
    "Registrar",
    "begin",
    "read_acl_file",
    "signature",
    "write_acl_file",
]
