"""FT.INFO."""
