"""Launches nodes and talks to them, for the command line, the chaos tools and the benchmarks."""
