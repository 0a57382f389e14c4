"""The rules that cluster version 4 replaced."""
