"""Reads the arguments of a step from its function: those it is given, and those it captures.

`lambda: pay(item)` has no parameters, so `item` is its argument. Without this rule, the closures of
a loop over a set would all be equal, and would swap their outcomes. For the same reason, an object
that JSON cannot represent counts by the attributes that name it.

The selection and the order of captured values are frozen, because journals of release 0.7 have
their digest, and workers of that release compute it after a rollback.
"""

import inspect
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from types import FunctionType, MethodType
from typing import Any, Final
from uuid import UUID

import msgspec

from mq9.client.inspection.subclasses import fields_of

_NAMING_ATTRIBUTES: Final = ("id", "pk", "key", "name", "url", "path", "email")
_CAPTURED_TYPES: Final = (str, int, UUID, os.PathLike)
_DATA_TYPES: Final = (*_CAPTURED_TYPES, float, list, dict, tuple)
_FIELDS_MAX: Final = 20  # of one captured value
_FIELD_NAME_CHARS_MAX: Final = 32


class Argument(msgspec.Struct, frozen=True):
    """An argument of a step.

    `slot` is its position in the signature, or its name if it has no position.
    """

    name: str
    slot: int | str
    value: Any


def is_field_name(key: object) -> bool:
    """Whether a key of a dict can appear in a pause. Any other key may be data."""
    return isinstance(key, str) and key.isidentifier() and len(key) <= _FIELD_NAME_CHARS_MAX


def function_name(function: Callable[..., Any]) -> str:
    """Return the name of a function.

    A lambda has none, so the names and constants in its code stand for it.
    """
    name = str(getattr(function, "__qualname__", type(function).__qualname__))
    code = getattr(function, "__code__", None) if name.endswith("<lambda>") else None
    if code is None:
        return name
    return repr([code.co_names, [each for each in code.co_consts if isinstance(each, str | int)]])


# --- Given arguments ------------------------------------------------------------------------------


def called_routine(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the function itself, or the method `__call__` of a callable object."""
    is_routine = isinstance(function, FunctionType) or inspect.isroutine(function)
    return function if is_routine else type(function).__call__


def _parameters_of(function: Callable[..., Any]) -> tuple[str, ...]:
    """Return the names of the positional parameters. `inspect.signature` is too slow for a step."""
    if isinstance(function, type):
        return ()
    target = called_routine(function)
    is_bound = isinstance(function, MethodType) or target is not function
    if hasattr(target, "__wrapped__"):
        target = inspect.unwrap(target)
    code = getattr(target, "__code__", None)
    return tuple(code.co_varnames[is_bound : code.co_argcount]) if code else ()


def given_arguments(bound: partial[Any]) -> list[Argument]:
    """Bind the arguments to the signature, so that `f(x)` equals `f(x=x)`."""
    if not (bound.args or bound.keywords):
        return []
    names = _parameters_of(bound.func)
    arguments = [
        Argument(names[slot] if slot < len(names) else f"args[{slot}]", slot, value)
        for slot, value in enumerate(bound.args)
    ]
    if not (keywords := bound.keywords):
        return arguments
    arguments += (
        Argument(name, slot, keywords[name]) for slot, name in enumerate(names) if name in keywords
    )
    arguments += (Argument(name, name, keywords[name]) for name in sorted(keywords.keys() - names))
    return arguments


def spellings(bound: partial[Any]) -> Iterator[list[Any]]:
    """Return the same arguments with each possible number of positional ones, as an input has them.

    The digest of an input depends on the spelling, and must: idempotency keys contain it.
    """
    names = _parameters_of(bound.func)
    if len(bound.args) > len(names):
        return
    keywords = dict(zip(names, bound.args, strict=False)) | bound.keywords
    positional: list[Any] = []
    yield sorted(keywords.items())
    for name in names:
        if name not in keywords:
            return
        positional.append(keywords.pop(name))
        yield [*positional, *sorted(keywords.items())]


# --- Captured arguments ---------------------------------------------------------------------------


def captured_arguments(
    function: Callable[..., Any], arguments: list[Argument], *, is_bare: bool
) -> list[Argument]:
    """Return the texts and whole numbers that describe a step, and that its input lacks.

    `is_bare`: the step is given nothing that JSON can represent. Only then do the variables of its
    closure count, because those of other functions are mostly counters and collections.
    """
    if is_bare:
        values = [(each.name, each.value) for each in arguments]
        values += _variables_of(function)
        fields = [field for name, value in values for field in _fields(name, value)]
    else:
        objects = [(each.name, each.value) for each in arguments if not _is_data(each.value)]
        owner = getattr(function, "__self__", None)
        if not _is_data(owner):
            objects.append(("self", owner))
        if not objects:
            return []
        fields = [field for name, value in objects for field in _attributes(name, value)]
    described = [(name, value) for name, value in fields if isinstance(value, _CAPTURED_TYPES)]
    return [Argument(name, slot, value) for slot, (name, value) in enumerate(described)]


def held_objects(function: Callable[..., Any]) -> list[object]:
    """Return all that a closure or a bound method holds. Equal calls can differ in these."""
    return [value for _, value in _variables_of(function) if value is not None]


def _variables_of(function: Callable[..., Any]) -> Iterator[tuple[str, Any]]:
    yield "self", getattr(function, "__self__", None)
    if (code := getattr(function, "__code__", None)) is None:
        return
    defaults = getattr(function, "__defaults__", None) or ()
    names = code.co_varnames[code.co_argcount - len(defaults) : code.co_argcount]
    yield from zip(names, defaults, strict=False)
    cells = getattr(function, "__closure__", None) or ()
    for name, cell in zip(code.co_freevars, cells, strict=False):
        with suppress(ValueError):  # the variable has no value yet
            yield name, cell.cell_contents


def _is_data(value: Any) -> bool:
    return value is None or isinstance(value, _DATA_TYPES) or bool(fields_of(value))


def _fields(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    if isinstance(value, _CAPTURED_TYPES):
        yield name, value
        return
    if isinstance(value, tuple):
        fields: dict[Any, Any] = dict(enumerate(value[:_FIELDS_MAX]))
    else:
        fields = value if isinstance(value, dict) else fields_of(value)
    if not fields:
        yield from _attributes(name, value)
    for index, (key, each) in enumerate(islice(fields.items(), _FIELDS_MAX)):
        yield (f"{name}.{key}" if is_field_name(key) else f"{name}[{index}]"), each


def _attributes(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Read no property: that of a database row would send a query."""
    if not type(value).__module__.startswith("mq9."):
        attributes = getattr(value, "__dict__", {})
        yield from ((f"{name}.{each}", attributes.get(each)) for each in _NAMING_ATTRIBUTES)
