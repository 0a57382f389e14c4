"""Crash-safe storage: a write-ahead log, a snapshot store and the data directory that holds them.

This package imports nothing from raftkv but the system calls in :mod:`raftkv.platform`. It runs without asyncio, and
accesses the disk only through :class:`persistence.files.Files`, so a simulated or faulty disk can be substituted.
"""
