"""Builds and runs the load generators, and parses their output."""

from __future__ import annotations

import csv
import json
import os
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Any, Final, Literal, Required, TypedDict, Unpack

HERE: Final = Path(__file__).parent
BUILD: Final = HERE / ".build"
EXTRA_PEERS: Final = BUILD / "peers"
"""The conda environment of the optional peers."""
VALUE_BYTES: Final = 64
SLACK_S: Final = 60.0
"""A generator that overruns its duration by this much is considered stuck."""

_ETCDBENCH: Final = re.compile(
    r"n=(?P<commands>\d+) (?P<rps>[\d.]+)/s p50=(?P<p50>[\d.]+) p99=(?P<p99>[\d.]+) ms errs=(?P<errors>\d+)"
)
_REFUSED: Final = "Error from server: "
"""The prefix that redis-benchmark prints before it exits on an error reply."""

Routing = Literal["none", "cluster"]
"""Send everything to one port, or route by slot as a cluster client does."""
_ROUTING: Final = {"none": (), "cluster": ("-C",)}


class LoadOptions(TypedDict, total=False):
    """How loadgen loads a server."""

    clients: Required[int]
    pipeline: int
    wait_ms: int
    first: str
    """A command that each connection sends first, and that must return a status reply."""
    command: Sequence[str]
    """Replaces the SET or GET."""
    lines: Path
    """A file of requests that replace them, each of one or more commands (``-f`` in loadgen's README)."""
    expect: str
    """How each reply begins; by default, as those of SET or GET do."""
    routing: Routing
    value_bytes: int
    requests: int
    """Stop after this many commands."""
    first_key: int
    zipf: float
    """The exponent of the distribution of keys, which by default is uniform."""


class BenchError(Exception):
    """A benchmark could not run. The message gives the reason."""


@dataclass(frozen=True, slots=True)
class Sample:
    """One measurement."""

    per_second: float
    p50_ms: float
    p99_ms: float
    errors: int
    commands: int
    """The number of commands that got a reply."""
    error: str = ""
    """The first error reply."""
    processor_us: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """The (user, system) CPU time per command for each role (``leader``, ``follower``)."""
    max_ms: float | None = None
    """The longest latency, if the generator reports it."""

    def as_dict(self) -> dict[str, Any]:
        """Return the sample in a JSON-serializable form."""
        return asdict(self)


def build() -> None:
    """Install what is missing (Debian packages) and compile both generators when their source is newer."""
    install_packages()
    build_loadgen()
    build_etcdbench()


def install_packages() -> None:
    """Install the Debian packages that are missing: Redis, etcd and the compilers."""
    run([HERE.parent / "tests" / "setup" / "system-packages.sh", "--bench"])


def build_loadgen() -> None:
    """Compile the RESP load generator when its source is newer."""
    compile_c("loadgen")


def compile_c(program: str) -> None:
    """Compile the C program in the folder of that name when its source is newer."""
    BUILD.mkdir(exist_ok=True)
    source = HERE / program / f"{program}.c"
    if _stale(BUILD / program, source):
        run(["gcc", "-O2", "-o", BUILD / program, source, "-lm"])


def build_etcdbench() -> None:
    """Compile the etcd load generator when its source is newer."""
    etcdbench = HERE / "etcdbench" / "main.go"
    if _stale(BUILD / "etcdbench", etcdbench):
        go = {"GOPATH": "/usr/share/gocode", "GO111MODULE": "off", "GOFLAGS": ""}
        run(["go", "build", "-o", BUILD / "etcdbench", etcdbench], env=go)


def install_extra_peer(package: str, release: str = "") -> None:
    """Install a conda-forge package in :data:`EXTRA_PEERS`, unless its program, which has the same name, is there."""
    if (EXTRA_PEERS / "bin" / package).exists():
        return
    installer = next(filter(shutil.which, ("micromamba", "mamba", "conda")), None)
    if installer is None:
        raise BenchError(f"install micromamba, mamba or conda, or put {package} in {EXTRA_PEERS / 'bin'}")
    action = "install" if (EXTRA_PEERS / "conda-meta").exists() else "create"
    wanted = f"{package}={release}" if release else package
    run([installer, action, "--yes", "--prefix", EXTRA_PEERS, "--override-channels", "-c", "conda-forge", wanted])


@cache
def version(program: str) -> str:
    """Return the version that a server program reports. Raises BenchError if it cannot be run."""
    found = re.search(r"\d+\.\d+\.\d+", run([program, "--version"]))
    if found is None:
        raise BenchError(f"{program} reports no version")
    return found[0]


def _stale(target: Path, source: Path) -> bool:
    return not target.exists() or target.stat().st_mtime < source.stat().st_mtime


class CommandError(BenchError):
    """A command exited with a non-zero code."""

    def __init__(self, args: list[str], code: int, stderr: str) -> None:
        super().__init__(f"{' '.join(args)}: exit code {code}: {stderr.strip()[-500:]}")
        self.stderr = stderr


def run(command: Sequence[str | Path], *, env: dict[str, str] | None = None, timeout_s: float = 600.0) -> str:
    """Return a command's standard output. Raises CommandError if it fails, or BenchError if it cannot start or times
    out.
    """
    args = [str(word) for word in command]
    try:
        done = subprocess.run(
            args, env={**os.environ, **(env or {})}, timeout=timeout_s, capture_output=True, text=True, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise BenchError(f"{args[0]}: {error}") from None
    if done.returncode != 0:
        raise CommandError(args, done.returncode, done.stderr)
    return done.stdout


def resp(port: int, mode: str, *, seconds: float, keys: int, **options: Unpack[LoadOptions]) -> Sample:
    """Run loadgen for ``seconds`` (``fill``: until each key is written, within that time).

    Raises BenchError if loadgen fails or a reply is missing. Error replies are counted in the sample.
    """
    sample = _sample(run(_loadgen(port, mode, seconds, keys, options), timeout_s=seconds + SLACK_S))
    if mode == "fill" and sample.commands != keys:
        raise BenchError(f"only {sample.commands} of {keys} keys were written within {seconds:g} s")
    return sample


@contextmanager
def background_resp(
    port: int, mode: str, *, seconds: float, keys: int, **options: Unpack[LoadOptions]
) -> Iterator[Callable[[], Sample]]:
    """Run loadgen for at most ``seconds``, and yield a function that ends it and returns its sample."""
    args = _loadgen(port, mode, seconds, keys, options)
    with subprocess.Popen(args, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:

        def finish() -> Sample:
            process.terminate()
            out, errors = process.communicate()  # loadgen gives up on a stalled server by itself
            if process.returncode:
                raise CommandError(args, process.returncode, errors)
            return _sample(out)

        try:
            yield finish
        finally:
            process.kill()


def _loadgen(port: int, mode: str, seconds: float, keys: int, options: LoadOptions) -> list[str]:
    value_bytes = options.get("value_bytes", VALUE_BYTES)
    values = {
        "-p": port,
        "-m": mode,
        "-c": options["clients"],
        "-P": options.get("pipeline", 1),
        "-n": options.get("requests", 2_000_000_000),
        "-d": value_bytes,
        "-k": options.get("first_key", 0),
        "-z": options.get("zipf", 0),
        "-r": keys,
        "-t": options.get("wait_ms", 1000),
        "-T": seconds,
        "-e": options.get("expect") or (f"${value_bytes}\r\n" if mode == "get" else "+OK\r\n"),
        "-i": options.get("first")
        or "PING",  # so that the server has accepted every connection before the clock starts
    }
    if "lines" in options:
        values["-f"] = options["lines"]
    words = [str(word) for pair in values.items() for word in pair]
    return [
        str(BUILD / "loadgen"),
        "-j",
        *words,
        *_ROUTING[options.get("routing", "none")],
        *options.get("command", ()),
    ]


def _sample(out: str) -> Sample:
    found = json.loads(out)
    return Sample(
        found["rps"],
        found["p50"],
        found["p99"],
        found["errs"] + found["miss"],
        found["n"],
        found["err1"] or ("a key was missing" if found["miss"] else ""),
        max_ms=found["max"],
    )


def redis_benchmark(
    port: int, args: Sequence[str], *, clients: int, pipeline: int, requests: int, random: int
) -> Sample:
    """Run one redis-benchmark test. It stops at the first error reply; the sample then has that error and no rate."""
    command = [
        "redis-benchmark",
        "-p",
        str(port),
        "-c",
        str(clients),
        "-P",
        str(pipeline),
        "-n",
        str(requests),
        "-r",
        str(random),
        "--csv",
        *args,
    ]
    try:
        out = run(command)
    except CommandError as error:
        if _REFUSED not in error.stderr:
            raise
        return Sample(0.0, 0.0, 0.0, 1, 0, error.stderr.partition(_REFUSED)[2].strip())
    row = list(csv.DictReader(out.splitlines()))[-1]
    return Sample(float(row["rps"]), float(row["p50_latency_ms"]), float(row["p99_latency_ms"]), 0, requests)


def etcd(endpoint: str, op: str, *, clients: int, seconds: float, keys: int) -> Sample:
    """Run etcdbench against one endpoint for ``seconds`` (``fill``: until each key is written)."""
    limit = [] if op == "fill" else ["-T", str(seconds)]
    out = run(
        [
            BUILD / "etcdbench",
            "-endpoints",
            endpoint,
            "-op",
            op,
            "-c",
            str(clients),
            "-n",
            "2000000000",
            "-d",
            str(VALUE_BYTES),
            "-r",
            str(keys),
            *limit,
        ],
        timeout_s=seconds + 3 * SLACK_S,
    )
    found = _ETCDBENCH.search(out)
    if found is None:
        raise BenchError(f"etcdbench printed {out!r}")
    return Sample(
        float(found["rps"]), float(found["p50"]), float(found["p99"]), int(found["errors"]), int(found["commands"])
    )
