"""Patches, which inject a bug or a fault into a node's process without a hook in the product.

A :class:`Patch` names importable functions that the node calls before it starts. They change the product with
:func:`inject`, which fails if the target has been renamed or has changed its parameters, so the node exits with an error
instead of running unpatched.

This module imports only the standard library, because it also runs in nodes of other versions.
"""

from __future__ import annotations

import inspect
import json
import sys
from collections.abc import Callable
from dataclasses import dataclass, is_dataclass
from importlib import import_module
from typing import Any, Final, ParamSpec

P = ParamSpec("P")

_PRODUCT: Final = ("raftkv", "persistence")


@dataclass(frozen=True, slots=True)
class Patch:
    """The calls that a node makes before it starts: ``Patch.of(skew_clock, 3000) + disk.patch``."""

    calls: tuple[tuple[str, str, str], ...] = ()
    """The module and name of each function, and its arguments as JSON."""

    @staticmethod
    def of(function: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> Patch:
        """Return a patch that calls a module-level function. The arguments must be JSON values."""
        module, name = function.__module__, function.__qualname__
        if module == "__main__":  # the node has another main module, but can import one that was run with -m
            module = getattr(sys.modules[module].__spec__, "name", module)
        if module == "__main__" or not name.isidentifier():
            raise TypeError(f"a node cannot import {module}.{name}; define it at the top level of a module")
        inspect.signature(function).bind(*args, **kwargs)
        return Patch(((module, name, json.dumps([args, kwargs])),))

    @staticmethod
    def decode(text: str) -> Patch:
        return Patch(tuple(map(tuple, json.loads(text))))

    def encode(self) -> str:
        return json.dumps(self.calls)

    def apply(self) -> None:
        """Make the calls in this process."""
        for module, name, arguments in self.calls:
            args, kwargs = json.loads(arguments)
            getattr(import_module(module), name)(*args, **kwargs)

    def __add__(self, other: Patch) -> Patch:
        return Patch(self.calls + other.calls)

    def __bool__(self) -> bool:
        return bool(self.calls)


NO_PATCH: Final = Patch()


def inject(owner: object, attribute: str, replacement: object) -> None:
    """Replace an attribute of a module, class or object for the rest of this process's life.

    A function that is replaced in the module that defines it is also replaced in the product's modules that have
    already imported it. Raises what :func:`check_replacement` raises.
    """
    original = check_replacement(owner, attribute, replacement)
    if is_dataclass(owner) and not inspect.isclass(owner):
        object.__setattr__(owner, attribute, replacement)  # it may be frozen
    else:
        setattr(owner, attribute, replacement)
    if inspect.ismodule(owner) and inspect.isroutine(original) and original.__module__ == owner.__name__:
        for name, module in list(sys.modules.items()):
            if name.partition(".")[0] in _PRODUCT and module and vars(module).get(attribute) is original:
                setattr(module, attribute, replacement)


def check_replacement(owner: object, attribute: str, replacement: object) -> Any:
    """Return the value that ``replacement`` would replace.

    Raises AttributeError if there is none, and TypeError if it is a function and the replacement is not, or has another
    number of parameters.
    """
    original = inspect.getattr_static(owner, attribute) if inspect.isclass(owner) else getattr(owner, attribute)
    if callable(original):
        if not callable(replacement):
            raise TypeError(f"{attribute} of {owner!r} is callable, but its replacement is not")
        old, new = _arity(original), _arity(replacement)
        if old is not None and new is not None and old != new:
            raise TypeError(f"{attribute} of {owner!r} has {old} parameters, but its replacement has {new}")
    return original


def _arity(function: Callable[..., Any]) -> int | None:
    """Return the number of parameters, or None if it varies or is unknown."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # some built-in functions have no signature
        return None
    return None if any(item.kind is item.VAR_POSITIONAL for item in parameters) else len(parameters)
