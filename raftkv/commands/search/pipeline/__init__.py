"""The pipeline on which FT.SEARCH, FT.AGGREGATE and FT.HYBRID run, on one node or across shards.

A command finds its first rows in the index. The pipeline loads the values that its steps read, runs the steps, and then
loads what only the reply needs, for the rows that are left.
"""
