"""The rules that cluster version 7 replaced."""
