"""Commands that run on the node that receives them: connection, introspection, configuration, cluster and Raft.

Importing this package registers them in :data:`raftkv.commands.registry.TABLE`.
"""

from __future__ import annotations

from raftkv.server.commands import (  # noqa: F401 -- importing a module registers its commands
    aborts,
    acl,
    alarms,
    analytics,
    autopilot,
    backup,
    client,
    cluster,
    config,
    connection,
    cursors,
    debugging,
    diagnostics,
    eventual,
    faults,
    health,
    history,
    info,
    integrity,
    introspection,
    membership,
    migrate,
    modules,
    persistence,
    plugins,
    pubsub,
    raft,
    redis_replicas,
    replication,
    sentinel,
    sessions,
    shards,
    slots,
    tracking,
    transactions,
    watch,
)
