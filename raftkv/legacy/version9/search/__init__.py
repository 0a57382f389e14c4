"""FT.SEARCH and FT.INFO as cluster versions 8 and 9 define them. What has not changed since comes from
:mod:`raftkv.commands.search`, and the recorded logs check it.
"""
