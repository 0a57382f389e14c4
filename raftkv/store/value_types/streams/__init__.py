"""The stream type."""
