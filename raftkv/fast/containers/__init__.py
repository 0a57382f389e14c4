"""The values of hashes, lists, sets and sorted sets. Import them from :mod:`raftkv.fast`.

The C types store their elements without a Python object each. The Python modules define what those types do: they
serve where the extension is not built, and as the model in tests. ``_fast.pyi`` lists what both offer.

Streams, HyperLogLogs and JSON documents are Python objects. Only their inner loops are here, also in both languages:
``sorted_rows``, ``registers`` and ``json_trees``.

Order is replicated state, because a script can store what it sees, so both implementations keep the same orders. How a
value is laid out, and so its ``memory()``, is local to a node, and no log entry may depend on it.
"""
