"""Reads probabilistic_sessions.txt: calls with their RESP3 replies, which tests/differential confirms on Redis."""

from __future__ import annotations

from pathlib import Path

from tests.unit.commands.json_nodes import to_argv

_BLOCKS = Path(__file__).with_name("probabilistic_sessions.txt").read_text(encoding="utf-8").split("\n\n")
SESSIONS = {lines[0].removeprefix("# "): lines[1:] for lines in map(str.splitlines, _BLOCKS)}


def written(reply) -> str:
    """Format a reply of tests/differential/resp.py on one line."""
    kind, content = reply
    if kind == "array":
        return f"[{', '.join(map(written, content))}]"
    if kind == "map":
        return "{" + ", ".join(f"{written(name)}: {written(value)}" for name, value in content) + "}"
    return {"error": f"-{content}", "simple": f"+{content}"}.get(kind) or repr(content)


def replay(lines, run) -> list[str]:
    """Return a session's lines with the replies that ``run`` gives."""
    calls = [line.partition(" => ")[0] for line in lines]
    return [f"{call} => {written(run(to_argv(call)))}" for call in calls]
