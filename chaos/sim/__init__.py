"""A deterministic simulation of a whole cluster: production code, virtual time, one seed.

The simulator runs the production :class:`raftkv.consensus.replica.Replica`,
:class:`raftkv.machine.machine.StateMachine`, :class:`persistence.wal.Log` and
:class:`persistence.snapshots.SnapshotStore`. It simulates time, the network, the disk below
:class:`persistence.files.Files`, the fork that writes snapshots, crashes and clients.

All randomness is seeded by (seed, profile, number of nodes), all events come from one queue ordered by (virtual time,
creation order), and nothing iterates in hash order. A seed therefore produces the same trace and trace hash in any
process with the same implementation of :mod:`raftkv.fast`. See ``raftkv sim --help`` for usage.
"""
