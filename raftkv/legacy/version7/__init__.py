"""The rules that cluster version 8 replaced."""
