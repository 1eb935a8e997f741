"""Tells quickly that a copy equals its original in each class and each value. No IO.

A large result has many values of few classes. So this compares one level of the whole result at a
time, and decides once for each class in it. The loops over the values then run in C.
"""

from collections.abc import Callable, Iterable
from datetime import date, datetime, timedelta
from decimal import Decimal
from enum import Enum
from itertools import chain, compress, repeat
from operator import attrgetter, is_
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

from mq9.client.tasks import declared_types as declared

# Two equal values of one of these classes can replace each other.
_ATOMS: Final = frozenset(
    {str, int, float, bool, bytes, type(None), date, timedelta, Decimal, UUID}
)
_state_of_model: Final = attrgetter("__dict__", "__pydantic_private__", "__pydantic_extra__")

_PartsOf = Callable[[Any], Iterable[Any]]


def is_exact_copy(value: Any, copy: Any) -> bool:
    """False only means that the two need a closer look, for example because of an unknown class."""
    pending = [([value], [copy])]
    visited: set[int] = set()
    while pending:
        values, copies = pending.pop()
        classes = list(map(type, values))
        if classes != list(map(type, copies)):
            return False
        for kind in set(classes):
            has_kind = list(map(is_, classes, repeat(kind)))
            originals, copied = list(compress(values, has_kind)), list(compress(copies, has_kind))
            if not _are_alike(kind, originals, copied, visited):
                return False
            pending += ((_parts(originals, each), _parts(copied, each)) for each in _readers(kind))
    return True


def _are_alike(kind: type, values: list[Any], copies: list[Any], visited: set[int]) -> bool:
    """Compare values of one class, apart from their parts."""
    if kind in _ATOMS:
        return values == copies
    if issubclass(kind, Enum):
        return all(map(is_, values, copies))
    if kind is datetime:  # JSON keeps the offset, but not the name of a time zone.
        has_zone = any(isinstance(each.tzinfo, ZoneInfo) for each in chain(values, copies))
        return not has_zone and values == copies
    if kind in (list, tuple, dict):
        return list(map(len, values)) == list(map(len, copies)) and _are_new(copies, visited)
    return bool(_readers(kind))


def _are_new(containers: list[Any], visited: set[int]) -> bool:
    """A container that comes twice may contain itself, and the comparison would never end."""
    ids = list(map(id, filter(None, containers)))
    count_before = len(visited)
    visited.update(ids)
    return len(visited) == count_before + len(ids)


def _parts(values: list[Any], parts_of: _PartsOf) -> list[Any]:
    return list(chain.from_iterable(map(parts_of, values)))


@declared.cached
def _readers(kind: Any) -> tuple[_PartsOf, ...]:
    """Return the functions that together give the whole state of a value of this class."""
    if kind is dict:
        return dict.keys, dict.values
    if kind in (list, tuple):
        return (iter,)
    if issubclass(kind, Enum) or not declared.has_fields(kind):
        return ()
    if hasattr(kind, "model_fields_set"):
        return (_state_of_model,)
    return (lambda record: (vars(record),),) if _has_only_a_dict(kind) else ()


def _has_only_a_dict(kind: Any) -> bool:
    """Whether no slot, descriptor or built-in base class keeps a part of a record's state."""
    has_descriptor = any(
        hasattr(vars(base).get(name), "__get__")
        for base in kind.__mro__
        for name in declared.field_names(kind)
    )
    is_usual_class = kind.__new__ is object.__new__ and bool(kind.__dictoffset__)
    return is_usual_class and not has_descriptor
