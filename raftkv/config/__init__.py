"""Node settings, declared in one table, validated once and then immutable.

An unknown setting or invalid value aborts startup with a :class:`~raftkv.errors.ConfigError` that names the setting,
its source, its value (unless secret) and the allowed values.
"""

from raftkv.config.declared import CLUSTER_WIDE, SETTINGS, Setting
from raftkv.config.other_names import FLAGS as OTHER_FLAGS
from raftkv.config.redis_names import WITHOUT_EFFECT
from raftkv.config.settings import PEER_PORT_OFFSET, Settings, change, change_all, settings_table, view
from raftkv.config.sources import load
from raftkv.config_values import Secret
from raftkv.errors import ConfigError

__all__ = [
    "CLUSTER_WIDE",
    "OTHER_FLAGS",
    "PEER_PORT_OFFSET",
    "SETTINGS",
    "WITHOUT_EFFECT",
    "ConfigError",
    "Secret",
    "Setting",
    "Settings",
    "change",
    "change_all",
    "load",
    "settings_table",
    "view",
]
