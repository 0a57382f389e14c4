"""Applies logs with whichever raftkv is on the import path, and describes what each entry did.

Every release must be able to run this program. Its input and output are JSON, with bytes as Latin-1 text.
"""

import hashlib
import json
import sys
from contextlib import nullcontext
from enum import Enum
from unittest.mock import patch

import raftkv.server.commands  # noqa: F401 -- registers a few more data commands
from raftkv.machine.batch import TICK, groups
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode

STEPS_MAX = 3_000_000
"""Replaces the step limit of scripts, which would take seconds to reach."""
TEXT_MAX = 400


def _text(result):
    if type(result) is list:
        return f"[{' '.join(map(_text, result))}]"
    return repr(result) if isinstance(result, tuple | Enum) else encode(result, 3).decode("latin-1")


def _shortened(text):
    return text if len(text) <= TEXT_MAX else f"{text[:TEXT_MAX]}... {hashlib.sha256(text.encode()).hexdigest()[:16]}"


def _script_steps(machine, version):
    """Return the cost of the last script. It decides where a longer script would have been stopped."""
    runtime = machine.keyspace.library.runtimes.get(version)
    state = runtime and runtime.engine._shared
    return state and int(state.core[b"spent"]())


def _lower_step_limit():
    from raftkv.scripting import engine

    return patch.object(engine, "LIMITS", engine.LIMITS._replace(steps=STEPS_MAX))


def _full_digest(machine):
    from raftkv.machine.full_digest import full_digest

    return full_digest(machine)[0]


def outcomes(entries, release_version):
    """Apply the entries to a new state machine, and return the replies and digests of each.

    ``release_version`` is the highest cluster version of the recording release, which limits what it could report.
    """
    machine, found = StateMachine(digest_interval=16), []
    machine.native_locks = release_version == 1  # as on a node that once ran that release
    verifier = next(part for part in vars(machine).values() if hasattr(part, "on_digest"))  # it has been renamed
    verifier.on_digest = lambda _index, digest: found[-1].update(rolling_digest=digest)
    with _lower_step_limit() if release_version >= 4 else nullcontext():
        for index, text in enumerate(entries, 1):
            entry = text.encode("latin-1")
            found.append(outcome := {})
            outcome["replies"] = [_shortened(_text(result)) for result in machine.apply(index, entry)]
            outcome["digest"] = machine.digest()[0][:12]
            if entry[1] >= 6 and groups(entry)[-1].commands == 1 and b"\nEVAL\r" in entry[:40]:
                outcome["steps"] = _script_steps(machine, entry[1])
            if release_version >= 4 and groups(entry)[-1].kind == TICK:
                outcome["full_digest"] = _full_digest(machine)
    return found


if __name__ == "__main__":
    logs = json.load(sys.stdin)
    json.dump({name: outcomes(entries, int(sys.argv[1])) for name, entries in logs.items()}, sys.stdout)
