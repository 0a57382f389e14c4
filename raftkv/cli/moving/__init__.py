"""Moving between a running Redis and a cluster: ``raftkv import redis://...`` and ``raftkv export``."""
