"""The rules that cluster version 11 replaced."""
