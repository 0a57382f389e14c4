"""TLS for nodes and clients, built on OpenSSL through :mod:`ssl`.

* ``files`` loads PEM files into a context, and ``errors`` explains OpenSSL errors and how to fix them.
* ``transport`` implements one connection, and ``port`` accepts the connections of one listener.
* ``names`` extracts identities from certificates, and ``authority`` issues certificates for development.
"""
