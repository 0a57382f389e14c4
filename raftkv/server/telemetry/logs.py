"""Structured logs on the standard library's logging, as text for people or JSON lines for machines.

``log = get_logger("server"); log.info("became leader", term=3)`` writes

* text: ``2026-01-02T03:04:05.678Z info raftkv.server became leader term=3``
* JSON:
  ``{"time":"2026-01-02T03:04:05.678Z","level":"info","logger":"raftkv.server","message":"became leader","term":3}``

One record is one line: line breaks and other control characters are escaped, so that client input cannot forge a
record. Lower layers, which must not import the server package, use ``logging`` directly and pass fields as
``extra={"fields": {...}}``.

A :class:`~raftkv.config.Secret` anywhere in a field is written as ``***``. As a safeguard, the secret strings passed to
:func:`configure` are also masked wherever they appear in a message, field or traceback.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from functools import cache
from math import isfinite
from typing import IO, Any, Final

from raftkv.config import Secret
from raftkv.server.telemetry.log_file import LogFile
from raftkv.server.telemetry.log_writer import LineWriter, QueueingHandler

ROOT: Final = "raftkv"
STANDARD_ERROR: Final = 2
LEVELS: Final = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}
"""The values of the setting ``loglevel``."""
MASKED_LENGTH_MIN: Final = 4
"""Secrets shorter than this are not masked in log text, because that would mask parts of ordinary words. A field that
is a ``Secret`` object still shows as ``***``.
"""

_LEVEL_NAMES: Final = {number: name for name, number in LEVELS.items()} | {logging.CRITICAL: "error"}
_RESERVED: Final = frozenset({"time", "level", "logger", "message", "error", "traceback"})
_BARE: Final = re.compile(r"[^\s\"'=\\\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]+\Z")
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")
"""Characters that can end a line, move a terminal's cursor, or cannot be encoded."""

_to_file: LineWriter | None = None


class Logger:
    """The server's structured logger: each record is a message plus key-value fields."""

    __slots__ = ("_logger",)

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger

    def debug(self, message: str, /, **fields: object) -> None:
        """Log a detail for debugging raftkv itself."""
        self._log(logging.DEBUG, message, fields)

    def info(self, message: str, /, **fields: object) -> None:
        """Log an event that an operator may want to find later."""
        self._log(logging.INFO, message, fields)

    def warning(self, message: str, /, **fields: object) -> None:
        """Log a problem that an operator should look at. The node keeps running."""
        self._log(logging.WARNING, message, fields)

    def error(self, message: str, /, **fields: object) -> None:
        """Log an operation that the node could not perform."""
        self._log(logging.ERROR, message, fields)

    def exception(self, message: str, /, **fields: object) -> None:
        """As :meth:`error`, with the exception that is being handled and its traceback."""
        self._log(logging.ERROR, message, fields, with_exception=True)

    def failure(self, message: str, traceback: str, /, **fields: object) -> None:
        """As :meth:`error`, with a traceback that the caller has formatted."""
        self._logger.error("%s", message, extra={"fields": fields, "traceback": traceback})

    def _log(self, level: int, message: str, fields: dict[str, object], *, with_exception: bool = False) -> None:
        if self._logger.isEnabledFor(level):
            self._logger.log(level, "%s", message, extra={"fields": fields}, exc_info=with_exception)


def get_logger(name: str) -> Logger:
    """The logger ``raftkv.<name>`` (a name that begins with ``raftkv`` stays as it is)."""
    full = name if name == ROOT or name.startswith(ROOT + ".") else f"{ROOT}.{name}"
    return Logger(logging.getLogger(full))


def configure(level: str, form: str, *, secrets: Iterable[str] = (), stream: IO[str] | None = None) -> None:
    """Send all logs to ``stream``, replacing any earlier configuration.

    Without a stream, a background thread writes them to the log file or standard error. ``level`` and ``form`` are the
    ``loglevel`` and ``logformat`` settings. ``secrets`` are masked in the output.
    """
    mask = _mask_for(secrets)
    handler = QueueingHandler(_to_file or _standard_error()) if stream is None else logging.StreamHandler(stream)
    handler.setFormatter(JsonFormatter(mask) if form == "json" else TextFormatter(mask))
    root = logging.getLogger(ROOT)
    for old in list(root.handlers):
        root.removeHandler(old)
    root.addHandler(handler)
    root.propagate = False
    set_level(level)


@cache
def _standard_error() -> LineWriter:
    return LineWriter(STANDARD_ERROR)


def write_to(file: LogFile) -> None:
    """Send logs to ``file`` instead of standard error, starting with the next call to :func:`configure`."""
    global _to_file  # noqa: PLW0603 -- a process has one log, as it has one standard error
    _to_file = LineWriter(file.descriptor, file.write)


def lines_dropped() -> int:
    """Return the number of log lines dropped since startup."""
    return (_to_file or _standard_error()).dropped


def set_level(level: str) -> None:
    """Set the log level, as CONFIG SET loglevel does. Raises KeyError if ``level`` is not in :data:`LEVELS`."""
    logging.getLogger(ROOT).setLevel(LEVELS[level])


class _Mask:
    """Masks secrets in log output."""

    def __init__(self, pattern: re.Pattern[str] | None) -> None:
        self._pattern = pattern

    def text(self, text: str) -> str:
        """Return ``text`` with every known secret replaced by ``***``."""
        return text if self._pattern is None else self._pattern.sub("***", text)

    def value(self, value: object) -> Any:
        """Convert ``value`` to JSON types, masking secrets at any depth. (``str`` of a Secret is already masked.)"""
        if value is None or isinstance(value, (bool, int)) or (isinstance(value, float) and isfinite(value)):
            return value
        if isinstance(value, Mapping):
            return {self.text(str(key)): self.value(item) for key, item in value.items()}
        if isinstance(value, (list, tuple)):
            return [self.value(item) for item in value]
        if isinstance(value, (bytes, bytearray)):
            return self.text(bytes(value).decode("utf-8", "backslashreplace"))
        return self.text(str(value))


def _mask_for(secrets: Iterable[str]) -> _Mask:
    plain = {secret.reveal() if isinstance(secret, Secret) else secret for secret in secrets}
    # Longest first: a secret that contains another one must not leave a part of itself behind.
    worth = sorted((item for item in plain if len(item) >= MASKED_LENGTH_MIN), key=lambda item: (-len(item), item))
    return _Mask(re.compile("|".join(map(re.escape, worth))) if worth else None)


class _Formatter(logging.Formatter):
    """The base of the text and JSON formatters."""

    def __init__(self, mask: _Mask) -> None:
        super().__init__()
        self._mask = mask

    def parts(self, record: logging.LogRecord) -> dict[str, Any]:
        """Return the record's parts in order: time, level, logger, message, the fields, error and traceback."""
        moment = datetime.fromtimestamp(record.created, UTC)
        found: dict[str, Any] = {
            "time": moment.isoformat(timespec="milliseconds").replace("+00:00", "Z"),
            "level": _LEVEL_NAMES.get(record.levelno, record.levelname.lower()),
            "logger": record.name,
            "message": self._mask.text(record.getMessage()),
        }
        fields = getattr(record, "fields", None)
        for name, value in fields.items() if isinstance(fields, Mapping) else ():
            found[f"field_{name}" if name in _RESERVED else name] = self._mask.value(value)
        if record.exc_info and record.exc_info[1] is not None:
            error = record.exc_info[1]
            found["error"] = self._mask.text(f"{type(error).__name__}: {error}")
            found["traceback"] = self._mask.text(self.formatException(record.exc_info))
        elif traceback := getattr(record, "traceback", ""):
            found["traceback"] = self._mask.text(traceback)
        return found


class JsonFormatter(_Formatter):
    """Formats each record as one JSON object per line."""

    def format(self, record: logging.LogRecord) -> str:
        return json.dumps(self.parts(record), ensure_ascii=True, separators=(",", ":"))


class TextFormatter(_Formatter):
    """Formats a record as ``time level logger message key=value ...``. A value that is not one plain word is quoted as
    in JSON.

    A traceback follows on indented lines, so that its lines cannot be mistaken for records.
    """

    def format(self, record: logging.LogRecord) -> str:
        parts = self.parts(record)
        traceback = parts.pop("traceback", "")
        message = _CONTROL.sub(lambda found: _escaped(found[0]), parts.pop("message"))
        head = f"{parts.pop('time')} {parts.pop('level')} {parts.pop('logger')} {message}"
        words = [head, *(f"{_word(name)}={_word(value)}" for name, value in parts.items())]
        line = " ".join(words)
        for row in str(traceback).splitlines():
            line += "\n    " + _CONTROL.sub(lambda found: _escaped(found[0]), row)
        return line


def _word(value: object) -> str:
    if isinstance(value, str):
        return value if _BARE.match(value) else json.dumps(value, ensure_ascii=True)
    return json.dumps(value, ensure_ascii=True, separators=(",", ":"))


def _escaped(char: str) -> str:
    return json.dumps(char, ensure_ascii=True)[1:-1]
