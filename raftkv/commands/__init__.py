"""Declarations and handlers of the data commands. The handlers do no I/O and operate only on :mod:`raftkv.store`.

Importing this package registers the data commands in :data:`raftkv.commands.registry.TABLE`. The server registers its
own commands separately.
"""

import raftkv.commands.bitfields
import raftkv.commands.bitmaps
import raftkv.commands.blocking
import raftkv.commands.bounded_counters
import raftkv.commands.comparisons
import raftkv.commands.counters
import raftkv.commands.dump_restore
import raftkv.commands.expiry
import raftkv.commands.geo
import raftkv.commands.hashes
import raftkv.commands.hyperloglogs
import raftkv.commands.introspection
import raftkv.commands.json.edits
import raftkv.commands.json.queries
import raftkv.commands.json.reads
import raftkv.commands.json.writes
import raftkv.commands.keys
import raftkv.commands.lcs
import raftkv.commands.lists
import raftkv.commands.nested_groups
import raftkv.commands.probabilistic.bloom
import raftkv.commands.probabilistic.count_min
import raftkv.commands.probabilistic.cuckoo
import raftkv.commands.probabilistic.t_digest
import raftkv.commands.probabilistic.top_k
import raftkv.commands.scan
import raftkv.commands.scripts.evaluation
import raftkv.commands.scripts.functions
import raftkv.commands.search.aggregate
import raftkv.commands.search.aliases
import raftkv.commands.search.documents
import raftkv.commands.search.explain
import raftkv.commands.search.hybrid
import raftkv.commands.search.indexes
import raftkv.commands.search.info
import raftkv.commands.search.profile
import raftkv.commands.search.query
import raftkv.commands.sets
import raftkv.commands.sorting
import raftkv.commands.streams.entries
import raftkv.commands.streams.groups
import raftkv.commands.streams.info
import raftkv.commands.streams.reads
import raftkv.commands.streams.settling
import raftkv.commands.strings
import raftkv.commands.timeseries.loading
import raftkv.commands.timeseries.queries
import raftkv.commands.timeseries.reads
import raftkv.commands.timeseries.writes
import raftkv.commands.vectors.reads
import raftkv.commands.vectors.similarity
import raftkv.commands.vectors.writes
import raftkv.commands.zsets.algebra
import raftkv.commands.zsets.members
import raftkv.commands.zsets.ranges  # noqa: F401 -- importing a module registers its commands
