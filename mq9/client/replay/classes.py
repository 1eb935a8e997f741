"""Finds the class for a stored name, and tells the classes of a program from library classes."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import cache
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any


class UnknownClass(Exception):
    """The present code has no class for a stored exception, or several. The task pauses."""


def is_of_program(kind: type) -> bool:
    """Whether the program defines this class itself. Its bases can belong to a library."""
    return _is_module_of_program(kind.__module__)


@cache
def _is_module_of_program(module: str) -> bool:
    is_installed = "-packages" in (getattr(sys.modules.get(module), "__file__", None) or "")
    package = module.partition(".")[0]
    return not (is_installed or package == "mq9" or package in sys.stdlib_module_names)


def class_name(kind: type, separator: str = ".") -> str:
    """Return the name that a journal stores. Stored exceptions have `:` after the module."""
    return f"{kind.__module__}{separator}{kind.__qualname__}"


def global_class(name: str) -> Any:
    """Return a module's class with this `class_name`, with either separator, or None."""
    parts = name.replace(":", ".").split(".")
    for length in range(len(parts) - 1, 0, -1):
        found: Any = sys.modules.get(".".join(parts[:length]))
        for part in parts[length:]:
            found = getattr(found, "__dict__", {}).get(part)
        if isinstance(found, type):
            return found
    return _moved_class_of_mq9(parts)


def _moved_class_of_mq9(parts: list[str]) -> type | None:
    """Return the class of mq9 that an earlier release has stored with another module, or None.

    Such a class has stayed in its package, as `mq9.client.task.TaskFailed`, or has moved with its
    module, as `mq9.exact_json.LongFloat`.
    """
    *stored, name = parts
    if stored[:1] != ["mq9"] or not stored[-1].islower() or "<locals>" in stored:
        return None
    found = []
    for module_name, module in list(sys.modules.items()):
        present = module_name.split(".")
        if present[0] == "mq9" and (present[:2] == stored[:2] or present[-1] == stored[-1]):
            kind = vars(module).get(name)
            if isinstance(kind, type) and kind.__module__ == module_name:
                found.append(kind)
    return found[0] if len(found) == 1 else None


def loaded_class(name: str) -> Any:
    """Return the class with this `class_name`. Raises LookupError.

    A function can define its class many times. Then this returns the newest one.
    """
    found = global_class(name)
    if found is None:
        found = next((each for each in subclasses_of(object) if class_name(each) == name), None)
    if found is None:
        raise LookupError(f"the class {name} is not loaded")
    return found


def subclasses_of(base: type) -> Iterator[Any]:
    """Yield the subclasses at any depth: the newest first, and each before its bases.

    A class with several bases can appear several times.
    """
    children: list[type] = type.__subclasses__(base)
    for child in reversed(children):
        yield from subclasses_of(child)
        yield child


# --- The class of a stored exception --------------------------------------------------------------
#
# The class selects the handler. So a replay raises the class that today's handlers mean by the
# stored name, or else pauses: a base class would send the function down another path.


def namesakes_of(kind: type) -> list[str]:
    """Return the other exception classes with this name. A move cannot lead to one of them."""
    names = {class_name(each, ":") for each in _exception_classes(kind.__name__)}
    return sorted(names - {class_name(kind, ":")})


def exception_class(
    name: str, bases: Sequence[str], namesakes: Sequence[str], *, was_global: bool
) -> type[Exception]:
    """Return the class for a stored name such as `shop.errors:Declined`. Raises UnknownClass.

    `was_global` says that the module is known to have had the class under this name in the first
    run.
    """
    if (found := _find_exception_class(name, namesakes)) is not None:
        return found
    module, _, qualified_name = name.partition(":")
    if not _exists_only_on_demand(module, qualified_name, was_global=was_global):
        raise UnknownClass(
            f"the exception class {name} is gone: keep it, or its old name as an alias, "
            "until its tasks have ended"
        )
    # No handler can name a class that does not exist yet, so its bases select the same one.
    found_bases = [
        exception_class(base, bases[index + 1 :], (), was_global=False)
        for index, base in enumerate(bases)
    ]
    return stand_in(qualified_name.rpartition(".")[2], module, found_bases or [Exception])


def stand_in(
    name: str, module: str, bases: list[type[Exception]], **members: Any
) -> type[Exception]:
    """Create a class that each handler for one of these bases catches."""
    nearest = [
        base
        for base in dict.fromkeys(bases)
        if not any(other is not base and issubclass(other, base) for other in bases)
    ]
    members |= {"__module__": module, "is_stand_in": True}
    with suppress(TypeError):  # The layouts of the bases can conflict.
        return type(name, tuple(nearest), members)
    return type(name, (nearest[0],), members)


def _find_exception_class(name: str, namesakes: Sequence[str]) -> type[Exception] | None:
    """Return the loaded class for a stored name, also after a move. Raises UnknownClass."""
    module, _, qualified_name = name.partition(":")
    found = global_class(name)
    if isinstance(found, type) and issubclass(found, Exception):
        return found
    if isinstance(found, type) and issubclass(found, BaseException):
        # Only a cause can be of this kind, such as the CancelledError behind a TimeoutError.
        return stand_in(found.__name__, module, [Exception])
    classes = _exception_classes(qualified_name.rpartition(".")[2])
    # A function defines a new class in each run, and the handlers know only one of them.
    same = [each for each in classes if class_name(each, ":") == name]
    moved = []
    for each in classes:
        if each in same or class_name(each, ":") in namesakes:
            continue
        # A class does not move into a foreign library.
        can_have_moved = is_of_program(each) or _package_of(each.__module__) == _package_of(module)
        if can_have_moved and (not same or each.__qualname__ == qualified_name):
            moved.append(each)
    if len(new_names := {class_name(each, ":") for each in moved}) > 1:
        raise UnknownClass(
            f"the exception class {name} can be {' or '.join(sorted(new_names))}: "
            "keep its old name as an alias until its tasks have ended"
        )
    fitting = same + moved
    if len(fitting) > 1:
        return stand_in(fitting[0].__name__, fitting[0].__module__, fitting)
    return fitting[0] if fitting else None


def _exception_classes(name: str) -> list[type[Exception]]:
    """Return the loaded exception classes with this `__name__`, the newest first."""
    named = (each for each in subclasses_of(Exception) if each.__name__ == name)
    return list(dict.fromkeys(each for each in named if "is_stand_in" not in vars(each)))


def _exists_only_on_demand(module: str, qualified_name: str, *, was_global: bool) -> bool:
    """Whether code that a replay skips creates the class, so that its absence is no change."""
    if "<locals>" in qualified_name:
        # The function of a step defines it. If this function has run, its class has a new name.
        scope = module, qualified_name.rpartition(".")[0]
        return not any(
            (each.__module__, each.__qualname__.rpartition(".")[0]) == scope
            for each in subclasses_of(Exception)
        )
    if module in sys.modules:  # A library such as botocore builds its classes at run time.
        return not was_global and _is_library(_package_of(module))
    # Only the step imports the module. A replay must not: a journal could then start any script.
    return _can_be_imported(module)


def _can_be_imported(module: str) -> bool:
    """Whether the module exists. This runs none of its code, nor that of its packages."""
    name, *submodules = module.split(".")
    with suppress(ImportError, ValueError):
        spec = find_spec(name)
        for submodule in submodules:
            folders = list(spec.submodule_search_locations or ()) if spec else []
            spec = PathFinder.find_spec(submodule, folders)
        return spec is not None
    return False


def _package_of(module: str) -> str:
    return module.partition(".")[0]


def _is_library(package: str) -> bool:
    return package in sys.stdlib_module_names or "-packages" in (_origin_of(package) or "")


def _origin_of(package: str) -> str | None:
    """Return the file or folder from which Python would import a package, without importing it."""
    with suppress(ImportError, ValueError):
        if (spec := find_spec(package)) is not None:
            return spec.origin or next(iter(spec.submodule_search_locations or ()), "")
    return None
