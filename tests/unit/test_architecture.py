"""The rules of the house, read from the source: layers, lengths, paths, documentation, reasons.

Each rule is a function from a source file to its breaches, ``path:line: rule``; a test plants every kind of breach
once, so that a rule that no longer finds anything is noticed.
"""

from __future__ import annotations

import ast
import importlib
import pkgutil
import re
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
PYTHON_ROOTS: Final = ("raftkv", "persistence", "chaos", "tests", "benchmarks", "examples")
FILE_LINES_MAX: Final = 600
FUNCTION_LINES_MAX: Final = 70

MAY_IMPORT: Final[dict[str, frozenset[str]]] = {
    "raftkv.errors": frozenset(),
    "raftkv.util.clock": frozenset(),
    "raftkv.versions": frozenset(),
    "raftkv.config": frozenset({"errors", "config_values", "saved_text"}),
    "raftkv.util.setting_types": frozenset({"errors"}),
    "raftkv.replicator": frozenset({"errors"}),
    "raftkv.util.text_encoding": frozenset(),
    "raftkv.util.chunking": frozenset(),
    "raftkv.util.forked": frozenset(),
    "raftkv.tls": frozenset({"errors", "saved_text"}),
    "raftkv.fast": frozenset(),
    "raftkv.protocol": frozenset({"errors", "fast", "steps"}),
    "raftkv.documents": frozenset({"errors"}),
    "raftkv.store": frozenset({"errors", "fast", "protocol", "steps", "documents"}),
    "raftkv.scripting": frozenset({"errors", "protocol"}),
    "raftkv.commands": frozenset({"errors", "protocol", "store", "steps", "scripting", "documents"}),
    "raftkv.access": frozenset({"errors", "fast", "protocol", "commands"}),
    "raftkv.machine": frozenset({"access", "errors", "fast", "protocol", "store", "commands"}),
    "raftkv.eventual": frozenset({"errors", "fast", "protocol", "store", "commands", "machine"}),
    "raftkv.consensus": frozenset({"errors", "clock", "forked", "config_values", "replicator", "tls"}),
    "raftkv.server": frozenset(
        {
            "errors",
            "clock",
            "config",
            "config_values",
            "replicator",
            "fast",
            "protocol",
            "store",
            "commands",
            "machine",
            "eventual",
            "consensus",
            "offline",
            "forked",
            "access",
            "saved_text",
            "tls",
        }
    ),
    "raftkv.offline": frozenset(
        {"errors", "config", "config_values", "protocol", "store", "commands", "machine", "eventual", "consensus"}
    ),
    "raftkv.client": frozenset({"errors", "protocol", "tls"}),
    "raftkv.cli": frozenset(
        {
            "errors",
            "clock",
            "config",
            "config_values",
            "saved_text",
            "protocol",
            "store",
            "commands",
            "server",
            "client",
            "access",
            "tls",
            "offline",
        }
    ),
    "persistence": frozenset(),
}
"""Layer to the parts of raftkv that it may import (itself always). Outside of raftkv only persistence is bound."""

SERVER_ROOMS: Final[dict[str, frozenset[str]]] = {
    "telemetry": frozenset(),
    "tls": frozenset(),
    "analytics": frozenset(),
    "clients": frozenset({"telemetry", "analytics"}),
    "writes": frozenset({"telemetry", "clients"}),
    "access": frozenset({"telemetry", "clients", "writes"}),
    "reads": frozenset({"telemetry", "clients"}),
    "waits": frozenset({"clients", "writes"}),
    "disk": frozenset({"telemetry", "clients"}),
    "replicas": frozenset({"telemetry", "clients"}),
    "eventual": frozenset({"telemetry", "clients", "writes", "memory"}),
    "pubsub": frozenset({"telemetry", "clients"}),
    "feed": frozenset({"telemetry", "clients"}),
    "tracking": frozenset({"telemetry", "clients"}),
    "memory": frozenset({"telemetry", "writes"}),
    "context": frozenset(
        {
            "access",
            "memory",
            "analytics",
            "feed",
            "tls",
            "tracking",
            "telemetry",
            "clients",
            "writes",
            "waits",
            "disk",
            "replicas",
            "eventual",
            "pubsub",
        }
    ),
    "commands": frozenset({"access", "telemetry", "clients", "disk", "eventual", "pubsub", "context", "analytics"}),
    "connections": frozenset(
        {"access", "telemetry", "clients", "writes", "waits", "reads", "context", "commands", "tls"}
    ),
    "http": frozenset({"telemetry", "disk", "context", "commands"}),
    "api": frozenset({"telemetry", "commands", "connections", "http"}),
    "replica": frozenset({"access", "telemetry", "disk", "pubsub", "writes", "memory", "analytics"}),
    "node": frozenset(
        {
            "telemetry",
            "clients",
            "writes",
            "waits",
            "reads",
            "disk",
            "replicas",
            "eventual",
            "pubsub",
            "tracking",
            "feed",
            "memory",
            "analytics",
            "commands",
            "connections",
            "http",
            "replica",
            "tls",
            "access",
        }
    ),
    "start": frozenset(
        {"access", "telemetry", "clients", "disk", "eventual", "connections", "http", "api", "node", "tls"}
    ),
}
"""Room of the server, from the ground up, to the rooms that it may enter."""
WITHOUT_A_FACE: Final = frozenset({"commands"})
"""Its modules are declarations; who needs one of its functions names the module."""

ONLY_IN: Final[dict[str, tuple[str, ...]]] = {
    "pysyncobj": ("raftkv.consensus", "chaos.sim.variants.stock", "tests"),
    "asyncio": (
        "raftkv.server",
        "raftkv.client",
        "raftkv.cli",
        "raftkv.tls",
        "raftkv.consensus",
        "chaos",
        "tests",
        "examples",
    ),
    "uvloop": ("raftkv.server", "raftkv.client", "raftkv.cli", "chaos", "tests"),
    "aiohttp": ("raftkv.server", "raftkv.cli", "chaos", "tests"),
    "prometheus_client": ("raftkv.server", "tests"),
    "persistence": (
        "persistence",
        "raftkv.consensus",
        "raftkv.server",
        "raftkv.machine",
        "raftkv.offline",
        "chaos",
        "tests",
        "benchmarks",
    ),
    "chaos": ("chaos", "raftkv.cli", "tests", "benchmarks"),
    "tests": ("tests",),
    "benchmarks": ("benchmarks", "tests"),
    "jsonpath": ("raftkv.documents.syntax", "tests"),
    "pickle": (),
}
"""Module to the only places that may import it."""

PURE: Final = ("raftkv.protocol", "raftkv.documents", "raftkv.store", "raftkv.commands", "raftkv.machine")
IMPURE_MODULES: Final = frozenset(
    {"time", "datetime", "secrets", "uuid", "os", "socket", "subprocess", "threading", "select", "selectors"}
)
"""What pure layers may not import: clock, network, randomness and files are passed in. Of ``random`` only the
class ``Random``, to be seeded from the log."""

_MACHINE_ROOTS: Final = ("wo" + "rk", "ro" + "ot", r"home/\w+", "Us" + "ers", "tmp" + "/v")
MACHINE_PATH: Final = re.compile(rf"(?<![\w./-])/(?:{'|'.join(_MACHINE_ROOTS)})/[\w.]")
NOQA: Final = re.compile(r"#\s*(?:ruff:\s*)?noqa\b(?P<rest>.*)")
TYPE_IGNORE: Final = re.compile(r"#\s*type:\s*ignore\b(?P<rest>.*)")
PRAGMA: Final = re.compile(r"#\s*pragma:(?P<rest>.*)")


class Source(NamedTuple):
    """One Python file."""

    path: str
    text: str

    @property
    def module(self) -> str:
        return self.path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")

    @property
    def tree(self) -> ast.Module:
        return ast.parse(self.text, self.path)


Rule = Callable[[Source], Iterator[str]]


def within(module: str, package: str) -> bool:
    return module == package or module.startswith(package + ".")


@cache
def imports(source: Source) -> list[tuple[int, str]]:
    """(line, dotted name) of everything imported, also inside functions and for types only."""
    found: list[tuple[int, str]] = []
    package = source.module if source.path.endswith("__init__.py") else source.module.rpartition(".")[0]
    for node in ast.walk(source.tree):
        if isinstance(node, ast.Import):
            found += ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parts = package.split(".")
                base = ".".join([*parts[: len(parts) - node.level + 1], *filter(None, [base])])
            found += ((node.lineno, f"{base}.{alias.name}") for alias in node.names)
    return found


def layers(source: Source) -> Iterator[str]:
    layer = next((item for item in MAY_IMPORT if within(source.module, item)), None)
    if layer is None:
        return
    for line, name in imports(source):
        if not within(name, "raftkv") or within(name, layer):
            continue
        part = name.split(".")[1] if "." in name else ""
        if part not in MAY_IMPORT[layer] and part not in {"", "__version__", "versions"}:  # constants only
            allowed = ", ".join(sorted(MAY_IMPORT[layer])) or "nothing of raftkv"
            yield f"{source.path}:{line}: {layer} imports {name}; imports point down, it may import {allowed}"


def rooms(source: Source) -> Iterator[str]:
    """A room of the server is entered by its face, and from the rooms above it."""
    own = source.module.split(".")[2] if source.module.startswith("raftkv.server.") else ""
    for line, name in imports(source):
        if not name.startswith("raftkv.server.") or within(source.module, "tests"):
            continue
        room, *inside = name.split(".")[2:]
        if room == own:
            continue
        if own and room not in SERVER_ROOMS[own]:
            yield f"{source.path}:{line}: {own} enters {room}; it may enter {', '.join(SERVER_ROOMS[own]) or 'no room'}"
        elif len(inside) > 1 and room not in WITHOUT_A_FACE:
            yield f"{source.path}:{line}: {name} is entered by its face: from raftkv.server.{room} import {inside[-1]}"


def owners(source: Source) -> Iterator[str]:
    for line, name in imports(source):
        places = ONLY_IN.get(name.split(".")[0])
        if places is not None and not any(within(source.module, place) for place in places):
            yield f"{source.path}:{line}: {name} is imported in {', '.join(places) or 'no place'} only"


def purity(source: Source) -> Iterator[str]:
    if not any(within(source.module, layer) for layer in PURE):
        return
    for line, name in imports(source):
        top = name.split(".")[0]
        if top in IMPURE_MODULES or (top == "random" and name != "random.Random"):
            yield f"{source.path}:{line}: a pure layer imports {name}; time, randomness and I/O are passed in"


def lengths(source: Source) -> Iterator[str]:
    count = source.text.count("\n")
    if count > FILE_LINES_MAX:
        yield f"{source.path}:{count}: a file has at most {FILE_LINES_MAX} lines"
    for node in ast.walk(source.tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            size = (node.end_lineno or node.lineno) - node.lineno + 1
            if size > FUNCTION_LINES_MAX:
                yield f"{source.path}:{node.lineno}: {node.name} has {size} lines, at most {FUNCTION_LINES_MAX}"


def paths(source: Source) -> Iterator[str]:
    for number, line in enumerate(source.text.splitlines(), 1):
        if MACHINE_PATH.search(line):
            yield f"{source.path}:{number}: a path of one machine"


def reasons(source: Source) -> Iterator[str]:
    for number, line in enumerate(source.text.splitlines(), 1):
        for pattern, form in (
            (NOQA, r":\s*[A-Z]+[0-9]+(?:\s*,\s*[A-Z]+[0-9]+)*\s+--\s+\S"),
            (TYPE_IGNORE, r"\[[\w, -]+\]\s*#\s*\S"),  # mypy takes nothing but a comment behind it
            (PRAGMA, r".*--\s+\S"),
        ):
            found = pattern.search(line)
            if found and not re.match(form, found["rest"]):
                yield f"{source.path}:{number}: a lint exception names its code and its reason: noqa: S311 -- why, type: ignore[misc]  # why"


RULES: Final[tuple[Rule, ...]] = (layers, rooms, owners, purity, lengths, paths, reasons)


def python_files() -> list[Source]:
    found = []
    for root in PYTHON_ROOTS:
        for path in sorted((ROOT / root).rglob("*.py")):
            relative = path.relative_to(ROOT).as_posix()
            if "/." not in relative:
                found.append(Source(relative, path.read_text(encoding="utf-8")))
    return found


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.__name__)
def test_no_file_breaks_the_rule(rule: Rule):
    # This file plants breaches below, as text; only what it shares with the others is asked of it.
    own = Path(__file__).relative_to(ROOT).as_posix()
    sources = [source for source in python_files() if source.path != own or rule is lengths]
    assert len(sources) > 10
    breaches = [breach for source in sources for breach in rule(source)]
    assert not breaches, "\n" + "\n".join(breaches)


def test_every_part_of_raftkv_has_a_row():
    parts = {source.module.split(".")[1] for source in python_files() if source.module.startswith("raftkv.")}
    assert {f"raftkv.{part}" for part in parts - {"__main__"}} == set(MAY_IMPORT) - {"persistence"}


def circle(below: dict[str, set[str]]) -> list[str]:
    """Names that depend on each other in a circle, and all above it; nothing if there is none."""
    while lowest := {name for name, needed in below.items() if not needed & below.keys()}:
        below = {name: needed for name, needed in below.items() if name not in lowest}
    return sorted(below)


def test_the_rows_point_down():
    assert circle({layer: {f"raftkv.{part}" for part in parts} for layer, parts in MAY_IMPORT.items()}) == []
    assert circle({room: set(entered) for room, entered in SERVER_ROOMS.items()}) == []


def test_no_files_import_each_other_in_a_circle():
    """For types either: the annotations of a file are among what has to be understood before it."""
    sources = [source for source in python_files() if not within(source.module, "tests")]
    modules = {source.module for source in sources}

    def defined_in(name: str) -> str:
        while name and name not in modules:
            name = name.rpartition(".")[0]
        return name

    needed = {
        source.module: {defined_in(name) for _, name in imports(source)} - {source.module, ""} for source in sources
    }
    for package in [name for name in modules if any(other.startswith(name + ".") for other in modules)]:
        for module, others in needed.items():  # a package's face is made of its modules, not they of it
            if within(module, package):
                others.discard(package)
    assert circle(needed) == []


def test_a_circle_is_found():
    assert circle({"a": {"b"}, "b": {"c", "x"}, "c": {"b"}, "d": set()}) == ["a", "b", "c"]


PLANTED: Final[list[tuple[Rule, str, str, str]]] = [
    (
        layers,
        "raftkv/store/x.py",
        "from raftkv.server.context import Client",
        "x.py:1: raftkv.store imports raftkv.serv",
    ),
    (layers, "raftkv/store/x.py", "from ..server import context", "imports raftkv.server.context"),
    (layers, "raftkv/consensus/x.py", "def f():\n    import raftkv.commands", "x.py:2: raftkv.consensus imports"),
    (layers, "raftkv/client/x.py", "from raftkv.store import slots", "it may import errors, protocol"),
    (layers, "persistence/wal.py", "from raftkv.errors import InvariantError", "nothing of raftkv"),
    (
        owners,
        "raftkv/server/x.py",
        "import pysyncobj.node",
        "pysyncobj.node is imported in raftkv.consensus, chaos.sim.variants.stock",
    ),
    (
        rooms,
        "raftkv/server/clients/x.py",
        "from raftkv.server.disk import SaveTracker as Saves",
        "clients enters disk; it may enter",
    ),
    (
        rooms,
        "raftkv/cli/x.py",
        "from raftkv.server.disk.saves import SaveTracker as Saves",
        "from raftkv.server.disk import SaveTracker as Saves",
    ),
    (owners, "persistence/wal.py", "import asyncio", "asyncio is imported in"),
    (owners, "raftkv/client/x.py", "import pickle", "no place"),
    (owners, "raftkv/server/x.py", "from chaos import disk", "chaos.disk is imported in"),
    (purity, "raftkv/commands/x.py", "import time", "imports time"),
    (purity, "raftkv/machine/x.py", "from random import randrange", "imports random.randrange"),
    (lengths, "raftkv/x.py", "x = 1\n" * (FILE_LINES_MAX + 1), "at most 600 lines"),
    (lengths, "raftkv/x.py", "def f():\n" + "    x = 1\n" * FUNCTION_LINES_MAX, "f has 71 lines"),
    (paths, "raftkv/x.py", "x = '/ro" + "ot/data'", "x.py:1: a path of one machine"),
    (reasons, "raftkv/x.py", "x = 1  # no" + "qa", "x.py:1: a lint exception"),
    (reasons, "raftkv/x.py", "x = 1  # no" + "qa: S311", "x.py:1: a lint exception"),
    (reasons, "raftkv/x.py", "x = 1  # type: " + "ignore[misc]", "x.py:1: a lint exception"),
]


@pytest.mark.parametrize(("rule", "path", "text", "message"), PLANTED)
def test_a_planted_breach_is_found(rule: Rule, path: str, text: str, message: str):
    found = list(rule(Source(path, text)))
    assert len(found) == 1
    assert message in found[0]


@pytest.mark.parametrize(
    ("rule", "path", "text"),
    [
        (layers, "raftkv/server/x.py", "from raftkv.commands import registry"),
        (layers, "raftkv/cli/main.py", "import raftkv\nfrom raftkv.client import RaftKV"),
        (purity, "raftkv/commands/x.py", "from random import Random"),
        (reasons, "raftkv/x.py", "x = 1  # no" + "qa: S311, S101 -- must be reproducible"),
        (reasons, "raftkv/x.py", "x = 1  # type: " + "ignore[misc]  # untyped library"),
    ],
)
def test_what_is_allowed_passes(rule: Rule, path: str, text: str):
    assert list(rule(Source(path, text))) == []


def test_every_ignored_rule_of_the_linter_has_its_reason():
    inside, breaches, seen = False, [], 0
    for number, line in enumerate((ROOT / "pyproject.toml").read_text(encoding="utf-8").splitlines(), 1):
        if line.startswith("["):
            inside = line.startswith("[tool.ruff.lint")
        if inside and re.match(r'\s+"[A-Z]+[0-9]*",', line):
            seen += 1
            if not re.search(r"#\s*\S", line):
                breaches.append(f"pyproject.toml:{number}: an ignored rule carries its reason in a comment")
    assert seen > 20
    assert not breaches, "\n".join(breaches)


def test_no_machine_path_outside_python():
    suffixes = {".md", ".toml", ".sh", ".yml", ".yaml", ".c", ".go", ""}
    skipped = {"data", "build", "node_modules"}
    breaches: list[str] = []
    for path in sorted(ROOT.rglob("*")):
        parts = path.relative_to(ROOT).parts
        hidden = any(part.startswith(".") and part not in {".ci", ".editorconfig", ".gitignore"} for part in parts)
        if hidden or parts[0] in skipped or "out" in parts or path.suffix not in suffixes or not path.is_file():
            continue
        breaches += paths(Source(path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8", errors="replace")))
    assert not breaches, "\n".join(breaches)


def load_commands() -> list[str]:
    """Full names of every declared command, after importing every module that declares some."""
    from raftkv.commands import registry

    for package_name in ("raftkv.commands", "raftkv.server"):
        package = importlib.import_module(package_name)
        for module in pkgutil.walk_packages(package.__path__, package_name + "."):
            importlib.import_module(module.name)
    names = []
    for command in registry.all_commands():
        names.append(command.full_name)
        names += sorted({sub.full_name for sub in command.subcommands.values()})
    return names


def test_every_command_is_documented():
    page = ROOT / "docs" / "commands.md"
    text = page.read_text(encoding="utf-8")
    missing = [name for name in load_commands() if not re.search(rf"(?<![\w.-]){re.escape(name)}(?![\w.-])", text)]
    assert not missing, f"docs/commands.md:1: every command is documented; missing: {', '.join(missing)}"


def test_every_setting_is_documented():
    from raftkv.config import SETTINGS

    text = (ROOT / "docs" / "configuration.md").read_text(encoding="utf-8")
    for setting in SETTINGS.values():
        missing = [name for name in (setting.name, setting.flag, setting.env) if f"`{name}`" not in text]
        assert not missing, f"docs/configuration.md:1: every setting is documented; missing: {', '.join(missing)}"
