"""Simulations with a cluster of their own: eventual databases, diverged replicas and unmodified pysyncobj."""
