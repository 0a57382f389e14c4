"""Live migration between Redis and a running cluster: ``raftkv import`` and ``raftkv export``."""
