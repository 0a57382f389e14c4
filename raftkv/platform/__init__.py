"""Everything that differs between operating systems.

Each function uses Linux's call where it works, and otherwise a portable form. This is the lowest layer: it imports only
the standard library, and ``persistence`` may use it too.
"""
