"""A simulated cluster that advances only on explicit commands, from a script or a random walk."""
