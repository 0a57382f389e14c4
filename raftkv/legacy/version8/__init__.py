"""The rules that cluster version 9 replaced."""
