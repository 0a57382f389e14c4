"""The rules that cluster version 2 replaced."""
