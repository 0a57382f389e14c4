"""Secondary indexes on JSON documents and hashes, for ``JSON.FIND`` and ``FT.SEARCH``. No I/O."""
