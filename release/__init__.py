"""Builds the C extension and the distributions of a release. This package is not installed."""
