"""FT.HYBRID."""
