"""Everything that differs between operating systems.

Each function uses Linux's call where it works, and otherwise a portable form. This is the lowest layer: it imports only
the standard library, and ``persistence`` may use it too. The client does not, because it also runs on Windows.
"""

import sys
from typing import Final

IS_LINUX: Final = sys.platform == "linux"
"""For behaviour that differs although the call exists. A missing call or file is detected instead."""

if sys.platform == "win32":
    raise ImportError(
        "the server and its tools do not run on Windows; run them in Docker (docs/operations/docker.md) or in WSL. "
        "The Python client, raftkv.client, works here",
        name=__name__,
    )
