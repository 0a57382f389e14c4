"""The callback for results and events that nothing waits for."""


def ignore(*_: object) -> None:
    """Do nothing."""
