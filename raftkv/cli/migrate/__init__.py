"""The ``import`` and ``export`` subcommands."""
