"""FT.PROFILE."""
