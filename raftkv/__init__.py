"""raftkv: a replicated key-value store that speaks the Redis protocol.

The subpackages are layers, and each imports only from lower layers. See ``docs/internals/architecture.md``.
"""

__version__ = "0.3.0"
"""The release. The distributions read it from here, and a test keeps the Helm chart equal to it."""

TYPE_CHECKING = False  # every program imports this module, so it does not even import typing
if TYPE_CHECKING:
    from raftkv.local.api import embedded as embedded
else:

    def __getattr__(name: str) -> object:
        if name != "embedded":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        try:
            from raftkv.local.api import embedded
        except ModuleNotFoundError as error:
            if error.name != "raftkv.local":
                raise
            raise AttributeError("raftkv.embedded needs the server: install raftkv instead of raftkv-client") from None
        return embedded
