"""Takes a snapshot of the arguments of a tool, to see whether its validator changes them. No IO."""

import dataclasses
from collections import deque
from typing import Any

from pydantic import BaseModel


def snapshot_of(value: Any, outer: tuple[int, ...] = ()) -> object:
    """Return nested texts that differ after a field, an item or a key of `value` has changed.

    It runs no serializer and no computed field. They can hide a field, vary by themselves, or fail
    for an input that the validator is about to refuse. `outer` has the ids of the enclosing values.
    """
    if id(value) in outer:
        return outer.index(id(value))
    members = _members_of(value)
    if members is None:
        return repr(value)
    inner = (*outer, id(value))
    pairs = [(snapshot_of(key, inner), snapshot_of(each, inner)) for key, each in members.items()]
    return type(value), pairs


def _members_of(value: Any) -> dict[Any, Any] | None:
    if isinstance(value, BaseModel):
        declared = {name: vars(value).get(name) for name in type(value).model_fields}
        return declared | (value.model_extra or {})
    if dataclasses.is_dataclass(value):
        return {each.name: getattr(value, each.name, None) for each in dataclasses.fields(value)}
    if isinstance(value, list | tuple | deque | set | frozenset):
        return dict(enumerate(value))
    return value if isinstance(value, dict) else None
