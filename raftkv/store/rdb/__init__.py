"""Redis' serialization formats: RDB files and DUMP payloads."""
