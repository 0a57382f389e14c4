"""``raftkv shards``: shows the shards of a cluster, and moves slots between them."""
