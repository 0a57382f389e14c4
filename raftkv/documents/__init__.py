"""JSON documents: parsing and serialization, in-memory representation, JSONPath and secondary indexes. No I/O."""
