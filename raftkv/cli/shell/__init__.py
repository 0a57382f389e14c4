"""The interactive shell, and the subcommands that send single commands."""
