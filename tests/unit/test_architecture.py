"""Architecture rules, checked on the source: layering, import cycles, purity, and reasons for lint exceptions.

Each rule maps a source file to its violations, ``path:line: rule``. Every kind of violation is injected once, so a rule
that no longer finds anything fails.
"""

from __future__ import annotations

import ast
import importlib
import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from raftkv import versions
from tests.injected.systems import LINUX_ONLY, LINUX_PATHS

ROOT: Final = Path(__file__).resolve().parents[2]
PYTHON_ROOTS: Final = ("raftkv", "persistence", "chaos", "tests", "benchmarks", "examples", "release")

MAY_IMPORT: Final = {
    "raftkv.platform": "",
    "raftkv.errors": "",
    "raftkv.versions": "",
    "raftkv.revision": "",
    "raftkv.rules": "",
    "raftkv.health": "",
    "raftkv.serialization": "",
    "raftkv.grpc": "",
    "raftkv.work": "errors",
    "raftkv.util": "errors",
    "raftkv.fast": "util",
    "raftkv.replicator": "errors",
    "raftkv.vectors": "errors util",
    "raftkv.geo": "errors fast",
    "raftkv.documents": "errors work fast util",
    "raftkv.indexes": "errors work util fast vectors geo documents",
    "raftkv.config": "errors util",
    "raftkv.tls": "errors util",
    "raftkv.protocol": "errors util fast",
    "raftkv.scripting": "errors fast protocol",
    "raftkv.routing": "protocol",
    "raftkv.client": "errors protocol routing tls",
    "raftkv.consensus": "errors util fast replicator tls",
    "raftkv.store": "errors work util fast protocol vectors documents indexes",
    "raftkv.commands": "errors work util fast protocol vectors geo documents indexes store scripting",
    "raftkv.access": "errors util fast protocol scripting commands",
    "raftkv.history": "errors work util protocol documents store commands access",
    "raftkv.branches": "errors fast protocol indexes store commands",
    "raftkv.hooks": "errors work protocol documents scripting store commands access",
    "raftkv.schemas": "errors work fast protocol documents store commands hooks",
    "raftkv.machine": "errors fast protocol documents indexes store commands access history branches hooks schemas",
    "raftkv.legacy.server": "errors protocol store commands access machine legacy consensus server",
    "raftkv.legacy": "errors work util fast protocol vectors geo documents indexes scripting store commands access history branches hooks schemas machine",
    "raftkv.eventual": "errors util fast protocol store commands machine",
    "raftkv.offline": "errors util config protocol store commands machine eventual consensus",
    "raftkv.admin": "errors util config tls protocol client",
    "raftkv.operator": "errors util config tls client admin",
    "raftkv.backups": "errors util protocol machine offline admin",
    "raftkv.migration": "errors util fast tls protocol store commands machine offline client admin",
    "raftkv.server": "errors revision grpc util config tls fast replicator protocol routing vectors indexes store commands access branches hooks machine eventual consensus offline backups",
    "raftkv.local": "errors util config client admin server",
    "raftkv.cli": "errors revision util config tls protocol store commands access client admin offline backups migration operator server",
    "persistence": "",
}
"""The parts of raftkv that each package may import, from the lowest layer up."""

SERVER_MAY_IMPORT: Final = {
    "telemetry": "",
    "tls": "",
    "runtime": "telemetry",
    "analytics": "runtime",
    "link_reports": "runtime",
    "vectors": "runtime telemetry",
    "index_cache": "runtime telemetry",
    "faults": "telemetry",
    "client_state": "telemetry analytics",
    "writes": "runtime telemetry client_state",
    "reads": "runtime telemetry client_state tier",
    "tier": "runtime telemetry client_state writes disk memory",
    "disk": "index_cache runtime telemetry client_state memory",
    "redis_replicas": "runtime telemetry client_state",
    "shards": "runtime telemetry client_state writes",
    "pubsub": "runtime telemetry client_state shards",
    "watch": "runtime telemetry client_state",
    "tracking": "runtime telemetry client_state",
    "branch_clients": "client_state",
    "database_claims": "runtime client_state",
    "handover": "telemetry redis_replicas pubsub tracking",
    "access": "runtime telemetry client_state writes",
    "catalog": "runtime client_state shards access",
    "blocking": "runtime client_state writes",
    "memory": "runtime telemetry writes",
    "eventual": "runtime telemetry client_state reads writes memory disk shards",
    "plugins": "runtime telemetry client_state writes reads access catalog shards",
    "context": "link_reports database_claims plugins tier catalog telemetry tls analytics faults client_state writes disk redis_replicas pubsub watch tracking access blocking memory eventual shards",
    "commands": "plugins telemetry analytics client_state disk pubsub watch access eventual context shards",
    "connections": "runtime telemetry tls client_state writes reads access blocking shards context commands",
    "monitoring": "telemetry client_state writes disk context commands shards tier",
    "console": "",
    "offsite": "runtime client_state disk shards connections",
    "proxy": "runtime telemetry client_state writes tracking watch blocking shards commands connections",
    "http_api": "proxy telemetry client_state commands connections monitoring console",
    "grpc": "proxy telemetry commands monitoring http_api",
    "process": "runtime telemetry tls analytics client_state access memory",
    "group": "link_reports vectors tier catalog runtime telemetry analytics faults writes reads disk redis_replicas pubsub watch tracking access blocking memory eventual process shards handover branch_clients database_claims",
    "node": "offsite plugins runtime telemetry tls client_state disk pubsub access memory eventual context commands connections monitoring proxy process group shards",
    "start": "telemetry tls client_state disk access memory eventual context connections monitoring http_api grpc process node",
}
"""The same for the packages inside ``raftkv.server``, which import each other only through ``__init__``."""
IMPORTED_BY_MODULE: Final = frozenset({"commands"})
"""Server packages whose modules are imported directly, because they consist of declarations."""

ONLY_IN: Final[dict[str, tuple[str, ...]]] = {
    "pysyncobj": ("raftkv.consensus", "chaos.sim.variants.stock", "tests"),
    "asyncio": (
        "raftkv.server",
        "raftkv.client",
        "raftkv.cli",
        "raftkv.admin",
        "raftkv.local",
        "raftkv.tls",
        "raftkv.consensus",
        "benchmarks.applications",
        "benchmarks.capacity",
        "benchmarks.traffic",
        "chaos",
        "tests",
        "benchmarks.clients",
        "benchmarks.table",
        "examples",
    ),
    "uvloop": ("raftkv.server", "raftkv.client", "raftkv.cli", "chaos", "tests", "benchmarks"),
    "aiohttp": ("raftkv.server", "raftkv.cli", "chaos", "tests"),
    "prometheus_client": ("raftkv.server", "raftkv.operator.controller", "tests"),
    "lightkube": ("raftkv.operator", "tests"),
    "persistence": (
        "persistence",
        "raftkv.consensus",
        "raftkv.server",
        "raftkv.machine",
        "raftkv.offline",
        "raftkv.backups",
        "chaos",
        "tests",
        "benchmarks",
    ),
    "chaos": ("chaos", "raftkv.cli", "tests", "benchmarks"),
    "raftkv.cli": ("raftkv.cli", "raftkv.__main__", "tests"),
    "raftkv.legacy": ("raftkv.legacy", "tests"),
    "tests": ("tests",),
    "benchmarks": ("benchmarks", "tests"),
    "jsonpath": ("raftkv.documents.syntax", "tests"),
    "jsonschema_rs": ("raftkv.schemas.engine", "tests"),
    "grpc": ("raftkv.grpc.kv_pb2_grpc", "tests", "examples"),  # grpcio is not safe in a process that forks
    "grpclib": ("raftkv.server.grpc",),
    "wasmtime": ("raftkv.server.plugins.engine", "raftkv.server.plugins.runtime", "chaos.plugin_modules", "tests"),
    "pickle": (),
}
"""The only packages that may import each of these modules."""

PURE: Final = (
    "raftkv.work",
    "raftkv.health",
    "raftkv.protocol",
    "raftkv.routing",
    "raftkv.geo",
    "raftkv.documents",
    "raftkv.indexes",
    "raftkv.store",
    "raftkv.commands",
    "raftkv.history",
    "raftkv.branches",
    "raftkv.hooks",
    "raftkv.schemas",
    "raftkv.machine",
    "raftkv.legacy",
)
IMPURE_MODULES: Final = frozenset(
    {"time", "datetime", "secrets", "uuid", "os", "socket", "subprocess", "threading", "select", "selectors"}
)
"""What pure layers may not import: clock, network, randomness and files are passed in. Of ``random`` only the
class ``Random``, to be seeded from the log."""

KNOW_VERSIONS: Final = (
    "raftkv.versions",
    "raftkv.legacy",
    "raftkv.machine.snapshot",
    "raftkv.consensus.transport.handshake",
    "raftkv.server.disk.logged_version",
    "raftkv.server.writes.cluster_version",
)
"""What may compare a cluster version with a number: the old rules, the format readers and the code that raises it."""
_COMPARES: Final = r" (?:[<>]=?|[=!]=) "
VERSION_COMPARISON: Final = re.compile(
    rf"{_COMPARES}V\d+\b|\bV\d+{_COMPARES}|\bsince\(V?\d|(?:cluster_|ctx\.|context\.)version{_COMPARES}\d"
)
FILES_THAT_BRANCH_MAX: Final = 29
"""How many other files may branch on the cluster version (:func:`branching`). Only ever lower it."""
CAPABILITIES: Final = frozenset(
    name for name, value in vars(versions).items() if isinstance(value, versions.Capability)
)
VERSION_OPERAND: Final = re.compile(
    r"(?:.*\.)?(?:_?version|cluster_version|supported_version|LATEST)|.*cluster_version\b.*\)"
)
OTHER_VERSIONS: Final = (
    "raftkv.machine.batch",
    "raftkv.store.loader",
    "raftkv.store.rdb",
    "raftkv.server.http_api.parsing",
    "raftkv.operator.lease",
    "raftkv.operator.rotation",
)
"""Where ``version`` is that of a format, of HTTP or of a Kubernetes object."""

WORK_METER: Final = re.compile(
    r"def spend\(|class \w+\(WorkBudget|\bLimit\(|\bContextVar\b|\b(?:self|ctx|context)\.\w*(?:steps|spent) [-+]="
)
"""The signs of a meter or a limit of work outside :mod:`raftkv.work`."""

SYSTEM_SPECIFIC: Final = re.compile(
    "|".join(rf"{module}\.(?:{names})" for module, names in LINUX_ONLY.items())
    + r"|os\.(?:fsync|pwritev)|resource\.(?:setrlimit|getrusage)|socket\.SOCK_SEQPACKET|sys\.platform|ctypes(?:\..*)?"
)
"""What macOS lacks, and what behaves differently there."""
MAY_USE_SYSTEM: Final = re.compile(rf"\b(?:{'|'.join(LINUX_ONLY)}|sys|ctypes)[.,]|/(?:proc|sys|dev)")
"""Files without a match need not be parsed for :data:`SYSTEM_SPECIFIC` or ``LINUX_PATHS``."""
KNOW_SYSTEMS: Final = ("raftkv.platform", "raftkv.client", "raftkv.tls.files")
"""The client, with its TLS files, has its own portable forms, because it also runs on Windows."""
C_HEADERS: Final = "Python structmember dlfcn errno fenv float inttypes limits math setjmp stdarg stdbool stddef stdint stdio stdlib string sys/mman sys/socket unistd sanitizer/asan_interface"
"""The system headers that the C extension may include. macOS has them all."""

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


def statements(node: ast.AST) -> Iterator[ast.AST]:
    """Like ``ast.walk``, but skips expressions, which are most of a tree and contain no statement."""
    for block in ("body", "handlers", "cases", "orelse", "finalbody"):
        for child in getattr(node, block, ()):
            yield child
            yield from statements(child)


@cache
def imports(source: Source) -> list[tuple[int, str]]:
    """(line, dotted name) of everything imported, also inside functions and for types only."""
    found: list[tuple[int, str]] = []
    package = source.module if source.path.endswith("__init__.py") else source.module.rpartition(".")[0]
    for node in statements(source.tree):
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
        if part not in MAY_IMPORT[layer].split() and part not in {
            "",
            "__version__",
            "versions",
            "rules",
            "serialization",
            "health",
            "platform",
        }:
            allowed = ", ".join(MAY_IMPORT[layer].split()) or "nothing of raftkv"
            yield f"{source.path}:{line}: {layer} imports {name}; imports point down, it may import {allowed}"


def server_layers(source: Source) -> Iterator[str]:
    own = source.module.split(".")[2] if source.module.startswith("raftkv.server.") else ""
    for line, name in imports(source):
        if not name.startswith("raftkv.server.") or source.module.startswith(("tests.", "raftkv.legacy.server.")):
            continue
        package, *inside = name.split(".")[2:]
        if package == own:
            continue
        if own and package not in SERVER_MAY_IMPORT[own].split():
            yield f"{source.path}:{line}: {own} imports {package}; it may import: {SERVER_MAY_IMPORT[own]}"
        elif len(inside) > 1 and package not in IMPORTED_BY_MODULE:
            yield f"{source.path}:{line}: {name} is internal; use from raftkv.server.{package} import {inside[-1]}"


def owners(source: Source) -> Iterator[str]:
    for line, name in imports(source):
        places = next((allowed for module, allowed in ONLY_IN.items() if within(name, module)), None)
        if places is not None and not any(within(source.module, place) for place in places):
            yield f"{source.path}:{line}: {name} is imported in {', '.join(places) or 'no place'} only"


def purity(source: Source) -> Iterator[str]:
    if not any(within(source.module, layer) for layer in PURE):
        return
    for line, name in imports(source):
        top = name.split(".")[0]
        if top in IMPURE_MODULES or within(name, "raftkv.platform") or (top == "random" and name != "random.Random"):
            yield f"{source.path}:{line}: a pure layer imports {name}; time, randomness and I/O are passed in"


def system_calls(source: Source) -> Iterator[str]:
    if not source.module.startswith(("raftkv", "persistence")) or any(within(source.module, x) for x in KNOW_SYSTEMS):
        return
    used = [*imports(source)]
    for node in ast.walk(source.tree) if MAY_USE_SYSTEM.search(source.text) else ():
        match node:
            case (
                ast.Attribute(value=ast.Name(id=module), attr=name)
                | ast.Call(
                    func=ast.Name(id="getattr" | "hasattr"),
                    args=[ast.Name(id=module), ast.Constant(value=str(name)), *_],
                )
            ):
                used.append((node.lineno, f"{module}.{name}"))
            case ast.Constant(value=str(text)) if text.startswith("/"):
                used.append((node.lineno, text))
    for line, name in used:
        if SYSTEM_SPECIFIC.fullmatch(name) or LINUX_PATHS.match(name):
            yield f"{source.path}:{line}: {name} differs between systems; use or extend raftkv.platform"


def paths(source: Source) -> Iterator[str]:
    for number, line in enumerate(source.text.splitlines(), 1):
        if "/" in line and MACHINE_PATH.search(line):
            yield f"{source.path}:{number}: a path of one machine"


def reasons(source: Source) -> Iterator[str]:
    for number, line in enumerate(source.text.splitlines(), 1):
        if "#" not in line:
            continue
        for pattern, form in (
            (NOQA, r":\s*[A-Z]+[0-9]+(?:\s*,\s*[A-Z]+[0-9]+)*\s+--\s+\S"),
            (TYPE_IGNORE, r"\[[\w, -]+\]\s*#\s*\S"),  # mypy takes nothing but a comment behind it
            (PRAGMA, r".*--\s+\S"),
        ):
            found = pattern.search(line)
            if found and not re.match(form, found["rest"]):
                yield f"{source.path}:{number}: a lint exception names its code and its reason: noqa: S311 -- why, type: ignore[misc]  # why"


def stale_secrets(source: Source) -> Iterator[str]:
    if within(source.module, "raftkv.server") and source.module != "raftkv.server.access.node_secrets":
        for number, line in enumerate(source.text.splitlines(), 1):
            if re.search(r"(?<!secrets)\.(requirepass|peer_secret)\b", line):
                yield f"{source.path}:{number}: the settings hold a secret's value from startup; use access.secrets"


def work_meters(source: Source) -> Iterator[str]:
    is_exempt = source.module == "raftkv.work" or within(source.module, "raftkv.store.rdb")  # limits decoded items
    if not is_exempt and any(within(source.module, layer) for layer in PURE):
        for number, line in enumerate(source.text.splitlines(), 1):
            if WORK_METER.search(line):
                yield f"{source.path}:{number}: a second meter of work; add a Limit to raftkv/work.py, and use WorkBudget"


def is_current_code(source: Source) -> bool:
    return within(source.module, "raftkv") and not any(within(source.module, name) for name in KNOW_VERSIONS)


def version_numbers(source: Source) -> Iterator[str]:
    if is_current_code(source):
        for number, line in enumerate(source.text.splitlines(), 1):
            if ("V" in line or "version" in line) and VERSION_COMPARISON.search(line):
                yield f"{source.path}:{number}: move the old rule to raftkv.legacy, or ask for a named capability"


def capabilities_in(source: Source) -> frozenset[str]:
    return CAPABILITIES.intersection(name.removeprefix("raftkv.versions.") for _, name in imports(source))


def is_version_test(node: ast.AST) -> bool:
    """Return whether ``node`` asks for a capability, or compares a version."""
    if not isinstance(node, ast.Compare) or isinstance(node.ops[0], ast.Is | ast.IsNot):
        return False
    if isinstance(node.ops[0], ast.In | ast.NotIn):
        return ast.unparse(node.comparators[0]) in CAPABILITIES
    return any(VERSION_OPERAND.fullmatch(ast.unparse(item)) for item in (node.left, *node.comparators))


def current_nodes(node: ast.AST) -> Iterator[ast.AST]:
    """Like ``ast.walk``, but skips versioned functions, which state only today's rule."""
    pending = [node]
    while pending:
        node = pending.pop()
        if not any(getattr(item, "id", "") == "versioned" for item in getattr(node, "decorator_list", ())):
            pending += ast.iter_child_nodes(node)
            yield node


def is_wrapper(node: ast.AST) -> bool:
    """Return whether ``node`` is a function or property whose result is only the outcome of a version test."""
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) or not isinstance(node.body[-1], ast.Return):
        return False
    match value := node.body[-1].value:
        case ast.IfExp(test=value, body=ast.Constant()) | ast.UnaryOp(operand=value):
            pass
        case ast.Call(func=ast.Name(id="all" | "any" | "bool"), args=[ast.GeneratorExp(elt=value) | value]):
            pass
    return value is not None and is_version_test(value)


def branching(sources: Iterable[Source]) -> set[str]:
    """Return the modules that name a capability, compare a version, or use a wrapper of either."""
    sources = [source for source in sources if is_current_code(source) and not source.module.startswith(OTHER_VERSIONS)]
    found, wrappers = set(), set()
    for source in sources:
        if "version" in source.text:
            nodes = [*current_nodes(source.tree)]
            wrappers.update(node.name for node in nodes if is_wrapper(node))
            if capabilities_in(source) or any(map(is_version_test, nodes)):
                found.add(source.module)
    for source in sources:
        if any(name in source.text for name in wrappers) and any(
            getattr(node, "attr", getattr(node, "id", "")) in wrappers for node in current_nodes(source.tree)
        ):
            found.add(source.module)
    return found


RULES: Final = (
    layers,
    server_layers,
    owners,
    purity,
    system_calls,
    paths,
    reasons,
    stale_secrets,
    work_meters,
    version_numbers,
)


@cache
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
    # This file contains violations as text, so it is skipped.
    own = Path(__file__).relative_to(ROOT).as_posix()
    sources = [source for source in python_files() if source.path != own]
    assert len(sources) > 10
    violations = [violation for source in sources for violation in rule(source)]
    assert not violations, "\n" + "\n".join(violations)


def test_the_c_extension_includes_only_portable_headers():
    texts = [path.read_text(encoding="utf-8") for path in ROOT.glob("raftkv/**/*.[ch]")]
    included = {name for text in texts for name in re.findall(r"#\s*include <(.+)\.h>", text)}
    assert "Python" in included
    assert included <= set(C_HEADERS.split())


def test_each_capability_is_used():
    assert set().union(*map(capabilities_in, python_files())) == CAPABILITIES


def test_few_files_branch_on_the_cluster_version():
    found = branching(python_files())
    print(*sorted(found), sep="\n")  # pytest -rP shows them
    assert len(found) <= FILES_THAT_BRANCH_MAX


@pytest.mark.parametrize(
    ("result", "counts"),
    [
        ("self.cluster_version in TIERING", True),
        ("0 if self.cluster_version in TIERING else 8", True),
        ("all(view.cluster_version(shard) >= needed for shard in shards)", True),
        ("self.limit > 0 and self.cluster_version in TIERING", False),  # its callers would branch in any version
        ("self.cluster_version", False),
    ],
)
def test_the_user_of_a_wrapper_branches(result: str, counts: bool):
    owner = Source("raftkv/owner.py", f"def may_tier(self):\n    return {result}")
    assert ("raftkv.user" in branching([owner, Source("raftkv/user.py", "x = machine.may_tier")])) == counts


def test_every_part_of_raftkv_has_a_row():
    parts = {source.module.split(".")[1] for source in python_files() if source.module.startswith("raftkv.")}
    assert {f"raftkv.{part}" for part in parts - {"__main__"}} == set(MAY_IMPORT) - {
        "persistence",
        "raftkv.legacy.server",
    }


def cycle(below: dict[str, set[str]]) -> list[str]:
    """Return the names that are in a dependency cycle or depend on one."""
    while lowest := {name for name, needed in below.items() if not needed & below.keys()}:
        below = {name: needed for name, needed in below.items() if name not in lowest}
    return sorted(below)


def test_the_layer_tables_have_no_cycle():
    assert cycle({layer: {f"raftkv.{part}" for part in parts.split()} for layer, parts in MAY_IMPORT.items()}) == []
    assert cycle({package: set(imported.split()) for package, imported in SERVER_MAY_IMPORT.items()}) == []


def test_no_files_import_each_other_in_a_cycle():
    """Imports for type annotations count too."""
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
        for module, others in needed.items():  # a package's __init__ imports its own modules
            if within(module, package):
                others.discard(package)
    assert cycle(needed) == []


def test_a_cycle_is_found():
    assert cycle({"a": {"b"}, "b": {"c", "x"}, "c": {"b"}, "d": set()}) == ["a", "b", "c"]


INJECTED: Final[list[tuple[Rule, str, str, str]]] = [
    (work_meters, "raftkv/store/x.py", "def spend(self, steps): ...", "a second meter"),
    (work_meters, "raftkv/store/x.py", "class Mine(WorkBudget): ...", "a second meter"),
    (work_meters, "raftkv/store/x.py", "MINE = Limit(1, 1, '')", "a second meter"),
    (work_meters, "raftkv/store/x.py", "from contextvars import ContextVar", "a second meter"),
    (work_meters, "raftkv/hooks/x.py", "ctx.gate_steps += 1", "a second meter"),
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
        server_layers,
        "raftkv/server/client_state/x.py",
        "from raftkv.server.disk import SaveTracker",
        "client_state imports disk; it may import",
    ),
    (
        server_layers,
        "raftkv/cli/x.py",
        "from raftkv.server.disk.saves import SaveTracker",
        "from raftkv.server.disk import SaveTracker",
    ),
    (owners, "persistence/wal.py", "import asyncio", "asyncio is imported in"),
    (owners, "raftkv/client/x.py", "import pickle", "no place"),
    (owners, "raftkv/server/x.py", "from chaos import disk", "chaos.disk is imported in"),
    (owners, "chaos/x.py", "from raftkv.cli import app", "raftkv.cli.app is imported in"),
    (purity, "raftkv/commands/x.py", "import time", "imports time"),
    (purity, "raftkv/store/x.py", "from raftkv.platform import files", "imports raftkv.platform.files"),
    (purity, "raftkv/machine/x.py", "from random import randrange", "imports random.randrange"),
    (system_calls, "persistence/x.py", "os.fdatasync(fd)", "x.py:1: os.fdatasync differs between systems"),
    (system_calls, "raftkv/server/x.py", "os.fsync(fd)", "os.fsync differs"),
    (system_calls, "raftkv/server/x.py", "from select import epoll", "select.epoll differs"),
    (system_calls, "raftkv/server/x.py", "hasattr(os, 'memfd_create')", "os.memfd_create differs"),
    (system_calls, "raftkv/server/x.py", "import ctypes", "ctypes differs"),
    (system_calls, "raftkv/server/x.py", "open(f'/proc/{pid}')", "/proc/ differs"),
    (paths, "raftkv/x.py", "x = '/ro" + "ot/data'", "x.py:1: a path of one machine"),
    (version_numbers, "raftkv/commands/x.py", "new = ctx.version >= V10", "ask for a named capability"),
    (version_numbers, "raftkv/server/x.py", "old = machine.cluster_version < 10", "ask for a named capability"),
    (owners, "raftkv/server/x.py", "from raftkv.legacy import version9", "raftkv.legacy.version9 is imported in"),
    (layers, "raftkv/legacy/version9/x.py", "import raftkv.server", "raftkv.legacy imports raftkv.server"),
    (stale_secrets, "raftkv/server/x.py", "key = node.settings.peer_secret", "use access.secrets"),
    (reasons, "raftkv/x.py", "x = 1  # no" + "qa", "x.py:1: a lint exception"),
    (reasons, "raftkv/x.py", "x = 1  # no" + "qa: S311", "x.py:1: a lint exception"),
    (reasons, "raftkv/x.py", "x = 1  # type: " + "ignore[misc]", "x.py:1: a lint exception"),
]


@pytest.mark.parametrize(("rule", "path", "text", "message"), INJECTED)
def test_injected_violation_is_found(rule: Rule, path: str, text: str, message: str):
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
    inside, violations, seen = False, [], 0
    for number, line in enumerate((ROOT / "pyproject.toml").read_text(encoding="utf-8").splitlines(), 1):
        if line.startswith("["):
            inside = line.startswith("[tool.ruff.lint")
        if inside and re.match(r'\s+"[A-Z]+[0-9]*",', line):
            seen += 1
            if not re.search(r"#\s*\S", line):
                violations.append(f"pyproject.toml:{number}: an ignored rule carries its reason in a comment")
    assert seen > 20
    assert not violations, "\n".join(violations)


def test_no_machine_path_outside_python():
    suffixes = {".md", ".toml", ".sh", ".yml", ".yaml", ".c", ".go", ""}
    skipped = {"data", "build", "node_modules"}
    violations: list[str] = []
    folders = [path for path in ROOT.iterdir() if path.name not in {*skipped, ".git", ".venv"}]
    for path in sorted({*folders, *(path for folder in folders for path in folder.rglob("*"))}):
        parts = path.relative_to(ROOT).parts
        hidden = any(part.startswith(".") and part not in {".ci", ".editorconfig", ".gitignore"} for part in parts)
        if hidden or "out" in parts or path.suffix not in suffixes or not path.is_file():
            continue
        violations += paths(
            Source(path.relative_to(ROOT).as_posix(), path.read_text(encoding="utf-8", errors="replace"))
        )
    assert not violations, "\n".join(violations)


def command_names() -> list[str]:
    importlib.import_module("raftkv.server.commands")
    commands = importlib.import_module("raftkv.commands.registry").all_commands()
    return [named.full_name for command in commands for named in (command, *command.subcommands.values())]


def test_every_command_is_documented():
    page = ROOT / "docs" / "reference" / "commands.md"
    text = page.read_text(encoding="utf-8")
    # A pattern that starts with a literal is found much faster than one that starts with the look-behind.
    missing = [
        name
        for name in command_names()
        if not re.search(rf"{re.escape(name)}(?<![\w.-]{re.escape(name)})(?![\w.-])", text)
    ]
    assert not missing, f"docs/reference/commands.md:1: every command is documented; missing: {', '.join(missing)}"


def test_every_setting_is_documented():
    from raftkv.config import SETTINGS

    text = (ROOT / "docs" / "reference" / "configuration.md").read_text(encoding="utf-8")
    for setting in SETTINGS.values():
        missing = [name for name in (setting.name, setting.flag, setting.env) if f"`{name}`" not in text]
        assert not missing, (
            f"docs/reference/configuration.md:1: every setting is documented; missing: {', '.join(missing)}"
        )
