"""Snapshots and log compaction, and the transfer of snapshots to followers."""
