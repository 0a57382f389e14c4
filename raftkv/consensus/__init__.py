"""Raft consensus: the pysyncobj engine and the safety guards around it. No other package imports pysyncobj."""
