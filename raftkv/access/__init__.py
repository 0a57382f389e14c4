"""Who may do what: users, the rules that describe them (Redis' ACL), and the judgement of a command. Pure.

The users of a cluster are kept by :mod:`raftkv.machine.users`; :mod:`raftkv.server.access` holds clients to them.
"""
