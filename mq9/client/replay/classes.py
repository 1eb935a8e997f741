"""Finds the loaded class for a stored name, and tells the classes of a program from those of libraries. It imports nothing."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from functools import cache
from typing import Any


def is_of_program(kind: type) -> bool:
    """Whether the program defines this class itself. Its bases can belong to a library."""
    return _is_module_of_program(kind.__module__)


@cache
def _is_module_of_program(module: str) -> bool:
    is_installed = "-packages" in (getattr(sys.modules.get(module), "__file__", None) or "")
    package = module.partition(".")[0]
    return not (is_installed or package == "mq9" or package in sys.stdlib_module_names)


def class_name(kind: type, separator: str = ".") -> str:
    """The name that a journal stores. Those of stored exceptions have `:` after the module."""
    return f"{kind.__module__}{separator}{kind.__qualname__}"


def global_class(name: str) -> Any:
    """The class that a module has under this `class_name`, with either separator. None if there is none."""
    parts = name.replace(":", ".").split(".")
    for length in range(len(parts) - 1, 0, -1):
        found: Any = sys.modules.get(".".join(parts[:length]))
        for part in parts[length:]:
            found = getattr(found, "__dict__", {}).get(part)
        if isinstance(found, type):
            return found
    return None


def loaded_class(name: str) -> Any:
    """The inverse of `class_name`. Of a class inside a function, this is the newest one. Raises LookupError."""
    found = global_class(name)
    if found is None:
        found = next((each for each in subclasses_of(object) if class_name(each) == name), None)
    if found is None:
        raise LookupError(f"the class {name} is not loaded")
    return found


def subclasses_of(base: type) -> Iterator[Any]:
    """At any depth: the newest first, and each before its bases. A class with several bases can appear several times."""
    children: list[type] = type.__subclasses__(base)
    for child in reversed(children):
        yield from subclasses_of(child)
        yield child
