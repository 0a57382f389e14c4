"""What the client does only for servers of earlier releases. Its wheel does not include :mod:`raftkv.legacy`."""
