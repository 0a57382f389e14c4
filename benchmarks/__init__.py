"""Benchmarks of raftkv against other stores, on one machine in one run: ``python -m benchmarks.compare``."""
