"""Checkers that decide whether a history is valid."""
