"""Marks the names of a public class that only other modules of mq9 should use.

Workers and adapters call methods such as `RunningTask.flush_output`. Programs may call them too, so
they cannot get an underscore. `internal` keeps them working, and takes them out of sight: `dir()`
of an object omits them, `help()` says that they are internal, and the site does not list them.

`dir()` of the class still has them. Programs build their mocks from it (`create_autospec`), and
only a metaclass could change it, which would conflict with that of a program's subclass.
"""

import inspect
from collections.abc import Callable
from typing import Final

NOTE: Final = "Internal: programs should not use this."


_marked: Final[dict[type, tuple[str, ...]]] = {}


def internal[Class: type](*names: str) -> Callable[[Class], Class]:
    """Return a decorator that marks these methods and attributes of a class as internal."""

    def mark(kind: Class) -> Class:
        _marked[kind] = names
        for name in names:
            member = vars(kind).get(name)
            if inspect.isfunction(member) or isinstance(member, property):
                member.__doc__ = f"{NOTE}\n\n{inspect.cleandoc(member.__doc__ or '')}".rstrip()
        kind.__dir__ = _visible_names  # type: ignore[method-assign, assignment]  # The class is new.
        return kind

    return mark


def internal_names(kind: type) -> set[str]:
    """Return the internal names of a class, also those that it inherits."""
    return {name for base in kind.__mro__ for name in _marked.get(base, ())}


def _visible_names(value: object) -> set[str]:
    return set(object.__dir__(value)) - internal_names(type(value))
