"""Reads the subclasses in a step result that release 0.7 has stored, and the fields of a record.

Such a row has a *part* for each object whose class derives from the declared one: its path in the
result, the name of its class, and its JSON. No IO.
"""

from collections.abc import Iterable, Sequence
from dataclasses import is_dataclass
from typing import Any

import msgspec

from mq9.client.replay.classes import subclasses_of
from mq9.client.tasks.inputs import json_converter
from mq9.common.files import exact_json


def with_subclass_parts(converted: Any, parts: Iterable[Sequence[Any]]) -> Any:
    """Return the converted result with the stored subclass parts at their paths.

    Raises ValueError.
    """
    by_path = {tuple(path): (name, value) for path, name, value in parts}
    return _with_parts(converted, by_path, ()) if by_path else converted


def _with_parts(
    whole: Any, parts: dict[tuple[str, ...], tuple[str, Any]], path: tuple[str, ...]
) -> Any:
    if path in parts:
        whole = _as_subclass(type(whole), *parts[path])
    items = {
        key: _with_parts(item, parts, (*path, str(key))) for key, item in _items_of(whole).items()
    }
    if isinstance(whole, tuple):
        return tuple.__new__(type(whole), items.values())
    for key, item in items.items():
        if isinstance(whole, list | dict):
            whole[key] = item
        elif item is not getattr(whole, key, None):
            set_frozen = (
                msgspec.structs.force_setattr
                if isinstance(whole, msgspec.Struct)
                else object.__setattr__
            )
            set_frozen(whole, key, item)
    return whole


def _as_subclass(base: type, name: str, value: Any) -> Any:
    kinds = [each for each in (*subclasses_of(base), base) if each.__qualname__ == name]
    if not kinds:
        raise ValueError(f"it has a {name}, and {base.__name__} has no such subclass")
    return json_converter(kinds[0])(exact_json.encode(value))


def _items_of(value: Any) -> dict[Any, Any]:
    if isinstance(value, list | tuple):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else fields_of(value)


def fields_of(value: Any) -> dict[str, Any]:
    """Return the fields of a dataclass or a model, by their names."""
    kind = type(value)
    names = (
        kind.__dataclass_fields__ if is_dataclass(kind) else getattr(kind, "__struct_fields__", ())
    )
    return {name: getattr(value, name, None) for name in names or getattr(kind, "model_fields", ())}
