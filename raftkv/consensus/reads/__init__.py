"""Linearizable reads without a log entry: ReadIndex and the leader lease."""
