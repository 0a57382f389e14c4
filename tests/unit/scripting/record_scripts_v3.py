"""Records the replies of release 412f4ba to scripts, for test_scripts_v3.py.

    PYTHONPATH=<a checkout of 412f4ba> python -P tests/unit/scripting/record_scripts_v3.py

It reads the commands in ``scripts_v3.json`` and writes their replies back. To add a case, add its commands there.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import raftkv.commands  # noqa: F401 -- fills the table
from raftkv.machine.batch import header, plain
from raftkv.machine.machine import StateMachine
from raftkv.protocol.encoder import encode, encode_command

RECORDING = Path(__file__).with_name("scripts_v3.json")


def replay(case: dict[str, Any], machine: StateMachine) -> tuple[list[str], str]:
    """Apply each command in a version 3 entry. Return the replies in RESP3 and the digest of the final state."""
    replies = []
    for words in case["commands"]:
        argv = [word.encode("latin-1") for word in words]
        if argv[0] == b"EVAL":
            argv[1] = case.get("prefix", "").encode() + argv[1]
        entry = header(1_000_000, 3) + b"".join(plain(0, 1, [encode_command(argv)]))
        replies.append(encode(machine.apply(machine.index + 1, entry)[0][0], 3).decode("latin-1"))
    return replies, machine.digest()[0]


def main() -> None:
    engine: Any = sys.modules["raftkv.scripting.engine"]
    assert "raftkv.scripting.bytecode" not in sys.modules, "run this with the release on PYTHONPATH"
    cases = json.loads(RECORDING.read_text())
    for case in cases.values():
        engine.LIMITS = engine.Limits(**case.get("limits", {}))
        case["replies"], case["digest"] = replay(case, StateMachine())
    lines = [
        f"{json.dumps(name)}: {{\n"
        + ",\n".join(f" {json.dumps(key)}: {_rows(value)}" for key, value in case.items())
        + "}"
        for name, case in cases.items()
    ]
    RECORDING.write_text("{" + ",\n".join(lines) + "}\n")


def _rows(value: Any) -> str:
    return "[\n  " + ",\n  ".join(map(json.dumps, value)) + "]" if isinstance(value, list) else json.dumps(value)


if __name__ == "__main__":
    main()
