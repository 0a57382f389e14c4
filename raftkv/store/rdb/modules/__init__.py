"""Readers for the encodings of Redis's modules that raftkv imports but does not write.

RESTORE uses them only from cluster version 10 on, because a log in which it rejected such a payload has to replay to the
same state.
"""
