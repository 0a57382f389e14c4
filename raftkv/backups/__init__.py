"""Takes backups from running nodes, for ``raftkv backup`` and for the nodes' own schedule.

remote    reads a node's snapshot
take      writes the backup of a cluster, sharded or not
schedule  takes a scheduled backup if one is due, and applies retention
worker    the child process in which a node reaches its storage
channel   what a node and that process exchange
"""
