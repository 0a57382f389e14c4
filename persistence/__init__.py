"""Crash-safe storage: a write-ahead log, a snapshot store and the data directory that holds them.

This package is standalone. It imports nothing from raftkv, runs without asyncio, and accesses the disk only through
:class:`persistence.files.Files`, so a simulated or faulty disk can be substituted.
"""
