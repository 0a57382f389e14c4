"""Entry point for ``python -m raftkv``, equivalent to the ``raftkv`` command."""

from __future__ import annotations

import os
import sys

# ``-m`` puts the working directory first on the search path, where a user's files would shadow our imports.
if not sys.flags.safe_path and not __file__.startswith(f"{sys.path[0]}{os.sep}{__package__}{os.sep}"):
    del sys.path[0]

from raftkv.cli.main import main

main()
