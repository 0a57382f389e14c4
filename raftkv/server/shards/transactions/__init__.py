"""Transactions across slots and shards, by two-phase commit."""
