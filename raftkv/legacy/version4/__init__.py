"""The rules that cluster version 5 replaced."""
