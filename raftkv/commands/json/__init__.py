"""The RedisJSON commands, and queries over JSON documents."""
