"""The rules that cluster version 3 replaced."""
