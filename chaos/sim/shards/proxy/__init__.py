"""Runs the production proxy on every node of a simulated sharded cluster.

Its router, pool, sessions, heartbeats, pipelines, transactions and blocking commands run unchanged, on an event loop in
virtual time. The connections on either side of them are simulated: the client's, and the shard's end of an upstream one.
"""
