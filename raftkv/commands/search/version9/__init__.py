"""FT.SEARCH and FT.INFO as cluster versions 8 and 9 define it.

A script can store a reply, an error text or the fact that it ran out of steps, so old log entries replay correctly only
if none of these changes. Do not improve this code.
"""
