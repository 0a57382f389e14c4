"""Geographic and planar geometry, with results that are the same on every machine."""
