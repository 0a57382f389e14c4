"""FT.SEARCH and FT.INFO as cluster versions 8 and 9 define them."""
