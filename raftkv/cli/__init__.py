"""The ``raftkv`` command line. :mod:`raftkv.cli.app` registers the commands, and the other modules implement them."""
