"""Checks of Raft's invariants and of the clients' history."""
