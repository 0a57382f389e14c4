"""Holds this node's clients to the users of the cluster (:mod:`raftkv.access`), and keeps the audit trail."""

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
