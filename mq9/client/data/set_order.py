"""Gives the items of a set a fixed order in JSON.

A set has another order in each process. A subtask is known by a digest of its payload, so a replay
in another worker would not find it, and would start it again.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import lru_cache
from typing import Any, Final

import msgspec

from mq9.common.files import exact_json

_CLASSES_MAX: Final = 1024  # in the cache; a function can define a new class in each run
_CONTAINERS: Final = frozenset({list, tuple, dict})
_is_sorting: ContextVar[bool] = ContextVar("is_sorting", default=True)


@contextmanager
def as_iterated() -> Iterator[None]:
    """Write sets in the order of this process, as releases up to 0.10 have done."""
    token = _is_sorting.set(False)
    try:
        yield
    finally:
        _is_sorting.reset(token)


def with_sorted_sets(value: Any, plain: Any) -> Any:
    """Return `plain`, the form of `value` for JSON, with the list for each set in a fixed order.

    msgspec and pydantic make that form without a hook for sets, so this compares the two.
    """
    return _sorted_in(value, plain) if _is_sorting.get() else plain


def _sorted_in(value: Any, plain: Any) -> Any:
    if type(plain) not in _CONTAINERS:
        return plain
    kind: type = type(value)
    if getattr(kind, "__pydantic_root_model__", False):
        return _sorted_in(value.root, plain) if "root" in _keys_of(kind) else plain
    if isinstance(plain, dict):
        if _CONTAINERS.isdisjoint(map(type, plain.values())):
            return plain
        parts = _parts_of(value, plain)
        return {key: _sorted_in(parts.get(key), item) for key, item in plain.items()}
    is_collection = isinstance(value, list | tuple | set | frozenset | deque)
    if is_collection and len(value) == len(plain) and not _CONTAINERS.isdisjoint(map(type, plain)):
        plain = list(map(_sorted_in, value, plain))
    return sorted(plain, key=_rank) if _is_unordered(value) else plain


def _parts_of(value: Any, plain: dict[str, Any]) -> dict[str, Any]:
    """Return the parts of a mapping or a record, by their keys in JSON."""
    if isinstance(value, Mapping):
        return dict(zip(plain, value.values(), strict=False))
    kind: type = type(value)
    return {key: getattr(value, name, None) for name, key in _keys_of(kind).items()}


@lru_cache(maxsize=_CLASSES_MAX)
def _keys_of(kind: Any) -> dict[str, str]:
    """Return the JSON key of each field of a class. A field with its own serializer is left out."""
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    if not hasattr(kind, "model_fields"):
        attrs = [each.name for each in getattr(kind, "__attrs_attrs__", ())]
        return {name: name for name in getattr(kind, "__dataclass_fields__", attrs)}
    serializers = kind.__pydantic_decorators__.field_serializers.values()
    serialized = {name for each in serializers for name in each.info.fields}
    return {
        name: field.serialization_alias or name
        for name, field in kind.model_fields.items()
        if serialized.isdisjoint((name, "*"))
        and not any(type(each).__name__.endswith("Serializer") for each in field.metadata)
    }


def _is_unordered(value: Any) -> bool:
    """Whether the value is a set. A subclass with its own `__iter__` has chosen an order."""
    return getattr(type(value), "__iter__", None) in (set.__iter__, frozenset.__iter__)


def _rank(item: Any) -> tuple[int, Any]:
    """Sort numbers by their value, then texts by their characters, then the rest by its JSON."""
    if isinstance(item, int | float):
        return 0, item
    return (1, item) if isinstance(item, str) else (2, exact_json.encode(item))
