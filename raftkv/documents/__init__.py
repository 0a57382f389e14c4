"""JSON documents: parsing and serialization, in-memory representation and JSONPath. No I/O."""
