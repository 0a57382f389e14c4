"""The value types. Each module here declares one :class:`ValueType` and registers it when it is imported.

To add a type, write such a module or folder and import it below. Code elsewhere finds a type's behaviour through
:mod:`raftkv.store.value_types.registry`.
"""

import raftkv.store.value_types.expiring_hashes
import raftkv.store.value_types.hashes
import raftkv.store.value_types.json
import raftkv.store.value_types.lists
import raftkv.store.value_types.probabilistic
import raftkv.store.value_types.sets
import raftkv.store.value_types.streams
import raftkv.store.value_types.strings
import raftkv.store.value_types.timeseries
import raftkv.store.value_types.vectors
import raftkv.store.value_types.zsets  # noqa: F401 -- importing a module registers its type
