"""The rules that cluster version 10 replaced."""
