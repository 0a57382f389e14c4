"""Bloom and cuckoo filters, count-min sketches, top-k sketches and t-digests.

They have the hash functions, dimensions and memory layouts of Redis, so a value can move between the two servers and
keep its answers. All arithmetic is exact or correctly rounded, so that every replica gets the same results.
"""
