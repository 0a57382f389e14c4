"""Builds the distributions of a release. This package is not installed."""
