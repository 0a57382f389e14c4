"""Readers for the encodings of Redis's modules that raftkv imports but does not write.

RESTORE uses only those that the entry's cluster version had, because a log in which it rejected a payload has to replay
to the same state.
"""
