"""RESTORE accepted these encodings of modules, besides those that the value types declare."""

from typing import Final

from raftkv.commands import dump_restore
from raftkv.legacy import replaces
from raftkv.store.rdb.modules.readers import MODULE_IMPORT_ENCODINGS
from raftkv.store.rdb.primitives import module_id
from raftkv.store.value_types.registry import RdbEncoding

_ENCODINGS: Final = {
    module_id(name, number): MODULE_IMPORT_ENCODINGS[module_id(name, number)]
    for name, numbers in {"TSDB-TYPE": range(9), "raftkv-ts": [2], "ReJSON-RL": [0, 4]}.items()
    for number in numbers
}


@replaces(dump_restore._module_encodings)
def _module_encodings(_ctx: object) -> dict[int, RdbEncoding]:
    return _ENCODINGS
