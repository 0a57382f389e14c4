"""The commands of the probabilistic types."""
