"""Jepsen-style testing: fault injection, operation histories and checkers.

``workloads`` drives real clients and records their operations with ``history``; ``checkers`` verifies the recorded
history. ``disk`` is an in-memory file system with fault injection, on which ``sim`` (whole clusters) and ``matrix`` (a
fault at every file operation) run production code. ``power`` simulates power failures of real processes.
"""
