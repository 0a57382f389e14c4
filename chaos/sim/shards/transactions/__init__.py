"""Simulates transactions across shards, with the shipped coordinator, participant, lock queue and recovery.

Runs of ``raftkv sim --shards`` have the clients of :mod:`.workloads` and the invariants of :mod:`.checkers`. :mod:`.matrix` interrupts
single transactions at each of their steps, and :mod:`.guards` injects a bug into each rule of the protocol.
"""
