"""Raft consensus: the pysyncobj library (the *engine*) and the wrappers that correct its defects (the *guards*).

No other package imports pysyncobj.
"""
