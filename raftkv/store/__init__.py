"""The in-memory data model: databases of typed values, expiry and digests. It uses no clock, randomness or I/O."""
