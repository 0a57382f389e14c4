"""Access control without I/O: users, Redis ACL rules, and the permission check for a command.

:mod:`raftkv.machine.users` stores the cluster's users, and :mod:`raftkv.server.access` enforces them on connections.
"""
