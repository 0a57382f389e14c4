"""Aliases and synonyms of search indexes."""
