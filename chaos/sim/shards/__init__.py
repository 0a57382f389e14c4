"""Simulates a sharded cluster: several Raft groups on one scheduler, with slots migrating between them.

Each shard is an ordinary simulated cluster with its own network and faults. Its nodes also run the production mover,
coordinator and view, whose messages to other shards are lost, repeated, delayed and reordered. The workloads use
the shipped client.
"""
