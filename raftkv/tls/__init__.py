"""TLS for nodes and for clients. The protocol itself is OpenSSL's, through :mod:`ssl`.

* ``files``: PEM files into a context; ``mistakes``: OpenSSL's errors in words that name a remedy;
* ``transport``: one connection; ``port``: all that arrive at one address;
* ``names``: whom a certificate stands for; ``authority``: certificates to try it with.
"""
