"""Takes backups from running nodes, for ``raftkv backup`` and for the nodes' own schedule.

remote    reads a node's snapshot
take      writes the backup of a cluster, sharded or not
timeline  keeps each directory of a repository to one history
schedule  takes a scheduled backup if one is due
retention decides what a timeline keeps
checks    finds what can be restored, and tests a restore
worker    the child process in which a node reaches its storage
channel   what a node and that process exchange
"""
