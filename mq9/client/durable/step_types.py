"""The declared type of the result of a step, and the function that makes it from the stored JSON. No IO."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache
from types import CodeType
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec

from mq9.client.runs.history import fields_of
from mq9.client.tasks.inputs import json_converter, union_members
from mq9.client.tasks.type_hints import IMPORT_ADVICE, MISSING_NAME, annotations_of, resolve
from mq9.errors import error

# Annotations that are text, by the file and the code of their function. The function itself would keep its variables alive.
_resolved: Final[dict[tuple[str, CodeType], Any]] = {}


def declared_type(function: Callable[..., Any]) -> Any:
    """What the function returns, or its coroutine. Raises INVALID_REQUEST."""
    function = inspect.unwrap(function)
    kind = annotations_of(function).get("return", Any)
    if isinstance(kind, str):
        key = function.__code__.co_filename, function.__code__
        if key not in _resolved:
            _resolved[key] = _resolve(function, kind)
        kind = _resolved[key]
    else:
        kind = _resolve(function, kind)
    origin: Any = get_origin(kind)
    return get_args(kind)[-1] if origin in (Awaitable, Coroutine) else kind


def _resolve(function: Callable[..., Any], annotation: Any) -> Any:
    try:
        return resolve(annotation, function)
    except MISSING_NAME as failure:
        reason = f"cannot read the result type of {function!r}: {failure}; {IMPORT_ADVICE}, or pass `type=`"
        raise error("INVALID_REQUEST", reason=reason) from None


class ResultType:
    """JSON does not say which member of a union a value is, so the row of a step says it in `types`."""

    def __init__(self, kind: Any) -> None:
        self._convert = json_converter(kind)
        members = _alternatives(kind)
        self._members = {_name_of(each): json_converter(each) for each in members}
        self._rivals = _classes_in_unions(kind)

    def first(self, result: Any, value: dict[str, Any]) -> Any:
        """For the run that has the result: convert its JSON, and note in `value` what a replay needs. Raises ValueError."""
        json = msgspec.json.encode(value["result"])
        with suppress(ValueError):
            converted = self._convert(json)
            if not self._rivals or (type(result).__name__ not in self._members and self._keeps_classes(result, converted)):
                return converted
        for name, convert in self._members.items():
            with suppress(ValueError):
                if self._keeps_classes(result, converted := convert(json)):
                    value["types"] = [name]
                    return converted
        value["unfit"] = True
        return self.replayed(value)

    def replayed(self, value: dict[str, Any]) -> Any:
        """Raises ValueError."""
        json, name = msgspec.json.encode(value.get("result")), next(iter(value.get("types", ())), "")
        converted = self._members.get(name, self._convert)(json)
        if name and name not in self._members and (self._members or fields_of(converted)) and type(converted).__name__ != name:
            raise ValueError(f"it is a {name}")
        if value.get("unfit") and self._rivals:
            raise ValueError("JSON cannot tell the members of a union in it apart: give each a tag, such as a `Literal` field")
        return converted

    def _keeps_classes(self, result: Any, converted: Any) -> bool:
        declared = next((each for each in type(result).__mro__ if each in self._rivals), None)
        if declared is not None and type(converted) is not declared:
            return False
        return all(map(self._keeps_classes, _parts_of(result), _parts_of(converted))) if type(result) is type(converted) else True


def _parts_of(value: Any) -> Iterable[Any]:
    return value if isinstance(value, list | tuple) else (value if isinstance(value, dict) else fields_of(value)).values()


def _name_of(kind: Any) -> str:
    arguments = ", ".join(map(_name_of, get_args(kind)))
    return str(getattr(kind, "__name__", kind)) + (f"[{arguments}]" if arguments else "")


def _alternatives(kind: Any) -> list[Any]:
    """Empty unless it is a union of several types besides None."""
    members = [each for each in union_members(kind) if each is not type(None)]
    return members if len(members) > 1 else []


def _classes_in_unions(kind: Any) -> set[type]:
    """At any depth, also as the items of a member."""
    classes: set[type] = set()
    kinds = [kind]
    for each in kinds:  # the list grows
        for member in _alternatives(each):
            classes.update(one for one in (get_origin(member) or member, *get_args(member)) if isinstance(one, type))
        inner = [*union_members(each), *get_args(each)]
        if isinstance(each, type) and hasattr(each, "model_fields"):
            inner += [field.annotation for field in each.model_fields.values()]
        elif is_dataclass(each):
            with suppress(NameError):
                inner += get_type_hints(each).values()
        kinds += [one for one in inner if one not in kinds]
    return classes - {bool, int, float, object}  # JSON keeps numbers apart, and a whole one is a valid float


_cached_converter: Final = lru_cache(maxsize=1024)(ResultType)


def result_converter(kind: Any) -> ResultType | None:
    """None: the result stays as JSON makes it. Raises INVALID_REQUEST."""
    if kind is Any or kind is object:
        return None
    try:
        return _cached_converter(kind)
    except TypeError as failure:
        raise error("INVALID_REQUEST", reason=f"a step cannot store a {kind}: {failure}") from None
