"""What the server and consensus did differently in earlier cluster versions.

A node is at version 1 until it has applied an entry, and a new cluster must not import this package. So a function can
be overridden here only if it never gets that version in a new cluster, for example because it runs only on a shard.
"""
