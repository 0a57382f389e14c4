"""The readers of this package, by module ID."""

from __future__ import annotations

from typing import Final

from raftkv.store.rdb.modules import json, timeseries
from raftkv.store.value_types.json import JSON
from raftkv.store.value_types.registry import RdbEncoding
from raftkv.store.value_types.timeseries import LATER_READERS, TIME_SERIES

MODULE_IMPORT_ENCODINGS: Final = {
    module: RdbEncoding(value_type, read)
    for value_type, readers in ((TIME_SERIES, timeseries.READERS | LATER_READERS), (JSON, json.READERS))
    for module, read in readers.items()
}
