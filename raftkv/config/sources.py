"""Loads settings. In increasing precedence: defaults, a TOML file, the environment (``RAFTKV_...``) and flags."""

from __future__ import annotations

import difflib
import re
import tomllib
from collections.abc import Container, Mapping, Sequence
from pathlib import Path
from typing import Final

from raftkv.config.aliases import FLAGS, NAMES, TABLES, RawSetting, add_value, table_keys, translate
from raftkv.config.schema import ENVIRONMENT_PREFIX, SETTINGS
from raftkv.config.settings import ConflictError, Settings, invalid_value_error
from raftkv.config.temporary import TEMPORARY_DEFAULTS
from raftkv.errors import ConfigError
from raftkv.util.secret_files import without_line_end
from raftkv.util.text_encoding import read_text

_NOT_SETTINGS: Final = re.compile(
    r"RAFTKV_((CONFIG|FAST_PATH|HOST|PORT|USER|PASSWORD)=|(\w+_)?(SERVICE_HOST=|SERVICE_PORT(_\w+)?=|PORT_[0-9]+_\w+=|PORT=(tcp|udp|sctp)://))"
)
"""Matches ``RAFTKV_`` variables that are not settings.

``RAFTKV_CONFIG`` names the settings file, and :mod:`raftkv.fast` reads ``RAFTKV_FAST_PATH``. Host, port, user and
password configure the CLI's connection. Kubernetes injects the rest into each pod for a Service named raftkv or
raftkv-client.
"""


def load(file: Path | None, env: Mapping[str, str], flags: Mapping[str, object]) -> Settings:
    """Load settings from an optional TOML file, the environment and flags. A flag whose value is None is unset.

    Raises ConfigError that names the setting, its source, its value (unless secret) and the allowed values.
    """
    given: dict[str, RawSetting] = {}
    if file is not None:
        given |= _from_file(file)
    given |= _from_environment(env)
    given |= _from_flags(flags)
    return _build(given)


def load_keywords(keywords: Mapping[str, object], defaulted: Container[str] = ()) -> Settings:
    """Load settings from the keyword arguments of ``embedded()`` alone. Raises ConfigError like :func:`load`.

    ``defaulted`` names those that the caller did not pass, so that an error does not blame the caller for them.
    """
    for name in keywords:
        if name not in SETTINGS:
            raise _unknown(name, "the keyword arguments", list(SETTINGS))
    return _build(
        {
            name: RawSetting(value, "default of embedded()" if name in defaulted else "keyword argument", 2)
            for name, value in keywords.items()
        }
    )


def _build(given: dict[str, RawSetting]) -> Settings:
    given = translate(given)
    _read_secret_files(given)
    values = {}
    for name, raw_setting in given.items():
        setting = SETTINGS[name]
        try:
            values[name] = setting.kind.read(raw_setting.value)
        except ValueError as error:
            raise invalid_value_error(setting, raw_setting.value, raw_setting.source, error) from None
    if values.get("in_memory"):
        if "data_dir" in given and given["data_dir"].rank >= given["in_memory"].rank:
            sources = f"{given['in_memory'].source}; {given['data_dir'].source}"
            raise ConfigError(f"in_memory and data_dir are both given ({sources}); keep one of them")
        values = TEMPORARY_DEFAULTS | values
    try:
        return Settings(**values)
    except ConflictError as error:
        where = ", ".join(f"{name}: {given[name].source if name in given else 'not given'}" for name in error.names)
        msg = f"{error.message} ({where})"
        raise ConfigError(msg) from None


def _from_file(file: Path) -> dict[str, RawSetting]:
    try:
        text = read_text(file)
        content = tomllib.loads(text)
    except OSError as error:
        msg = f"cannot read the configuration file {file}: {error.strerror or error}"
        raise ConfigError(msg) from None
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        msg = f"{file} is not valid TOML: {error}"
        raise ConfigError(msg) from None
    given: dict[str, RawSetting] = {}
    for name, value in content.items():
        line = _line_of(text, name)
        if name in SETTINGS or name in NAMES:
            add_value(given, name, RawSetting(value, f"{file}:{line}", 0))
        elif not isinstance(value, dict):
            raise _unknown(name, f"{file}:{line}", list(SETTINGS))
        elif name not in TABLES:
            raise ConfigError(f"unknown table [{name}] in {file}:{line}; settings may appear in: {', '.join(TABLES)}")
        else:
            known = table_keys(name)
            for key, inner in value.items():
                source = f"{file}:{_line_of(text, key, line)}"
                if key not in known:
                    raise _unknown(key, f"[{name}] of {source}", sorted(known))
                add_value(given, known[key], RawSetting(inner, source, 0))
    return given


def _line_of(text: str, name: str, first: int = 1) -> int:
    """Return the first line at or after ``first`` that appears to set ``name``. tomllib does not report positions."""
    pattern = re.compile(rf"""\s*(\[\s*)?(\w+\.)?["']?{re.escape(name)}["']?\s*[]=.]""")
    lines = text.splitlines()[first - 1 :]
    return next((number for number, line in enumerate(lines, first) if pattern.match(line)), first)


def _from_environment(env: Mapping[str, str]) -> dict[str, RawSetting]:
    by_env = {ENVIRONMENT_PREFIX + name.upper(): name for name in (*SETTINGS, *NAMES)}
    given = {}
    for variable in sorted(env):
        if not variable.startswith(ENVIRONMENT_PREFIX) or _NOT_SETTINGS.match(f"{variable}={env[variable]}"):
            continue
        if variable not in by_env:
            raise _unknown(variable, "the environment", [setting.env for setting in SETTINGS.values()])
        given[by_env[variable]] = RawSetting(env[variable], f"environment variable {variable}", 1)
    return given


def _from_flags(flags: Mapping[str, object]) -> dict[str, RawSetting]:
    given = {}
    for name, value in flags.items():
        if name not in SETTINGS and name not in FLAGS:
            raise _unknown(name, "the command line", list(SETTINGS))
        if value is not None:
            given[name] = RawSetting(value, f"flag {FLAGS[name][0] if name in FLAGS else SETTINGS[name].flag}", 2)
    return given


def _read_secret_files(given: dict[str, RawSetting]) -> None:
    """Read each secret from its ``..._file``, unless a higher-precedence source sets the secret directly."""
    for name in [setting.name for setting in SETTINGS.values() if setting.secret]:
        reference, direct = given.get(f"{name}_file"), given.get(name)
        if reference is None or reference.value == "":
            continue
        if direct is not None and direct.rank == reference.rank:
            msg = f"{name} and {name}_file are both given ({direct.source}; {reference.source}); keep one of them"
            raise ConfigError(msg)
        if direct is not None and direct.rank > reference.rank:
            del given[f"{name}_file"]  # or the running node would reload the secret from it
            continue
        try:
            text = read_text(Path(str(reference.value)))
        except (OSError, ValueError) as error:
            why = getattr(error, "strerror", None) or "not readable as text"
            msg = f"{name}_file: cannot read {reference.value} ({reference.source}): {why}"
            raise ConfigError(msg) from None
        source = f"file {reference.value}, named by {reference.source}"
        given[name] = RawSetting(without_line_end(text), source, reference.rank)
        if not given[name].value:
            msg = f"{name}_file: {reference.value} ({reference.source}) is empty"
            raise ConfigError(msg)


def _unknown(name: str, source: str, known: Sequence[str]) -> ConfigError:
    close = difflib.get_close_matches(name, known, n=1)
    hint = f"; did you mean {close[0]}?" if close else "; docs/reference/configuration.md lists all settings"
    return ConfigError(f"unknown setting {name} in {source}{hint}")
