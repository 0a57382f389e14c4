"""The rules that cluster version 6 replaced."""
