"""The declared type of the result of a step, and the function that makes it from the stored JSON. No IO."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import is_dataclass
from functools import lru_cache, partial
from types import CodeType
from typing import Any, Final, get_args, get_origin, get_type_hints

import msgspec

from mq9.client.inspection.subclasses import fields_of, subclass_parts, with_subclass_parts
from mq9.client.tasks.inputs import (
    json_converter,
    record_converters,
    union_members,
    value_converter,
)
from mq9.client.tasks.type_hints import IMPORT_ADVICE, MISSING_NAME, annotations_of, resolve
from mq9.client.tasks.unions import (
    AMBIGUOUS,
    Records,
    are_alike,
    closest,
    is_record,
    name_of,
    only_closest,
)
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
        self._members = {name_of(each): json_converter(each) for each in members}
        self._records = record_converters(kind)
        kinds = _kinds_in(kind)
        self._rivals = _classes_in_unions(kinds)
        self._bases = [each for each in kinds if is_record(each)]

    def first(self, result: Any, value: dict[str, Any]) -> Any:
        """For the run that has the result: convert its JSON, and note in `value` what a replay needs. Raises ValueError."""
        converted = self._first_declared(result, value)
        if any(map(type.__subclasses__, self._bases)) and (
            parts := list(subclass_parts(result, converted))
        ):
            value["subclasses"] = parts
        return with_subclass_parts(converted, value.get("subclasses", ()))

    def replayed(self, value: dict[str, Any]) -> Any:
        """Raises ValueError."""
        return with_subclass_parts(self._declared(value), value.get("subclasses", ()))

    def _first_declared(self, result: Any, value: dict[str, Any]) -> Any:
        json = msgspec.json.encode(value["result"])
        if isinstance(result, dict) and (fitting := closest(self._records, value["result"])):
            value |= (
                {"types": list(fitting)[:1]} if are_alike(fitting.values()) else {"unfit": True}
            )
            return self._declared(value)
        with suppress(ValueError):
            converted = self._convert(json)
            if not self._rivals or (
                type(result).__name__ not in self._members
                and self._keeps_classes(result, converted)
            ):
                return converted
        for name, convert in self._members.items():
            with suppress(ValueError):
                if self._keeps_classes(result, converted := convert(json)):
                    value["types"] = [name]
                    return converted
        value["unfit"] = True
        return self._declared(value)

    def _declared(self, value: dict[str, Any]) -> Any:
        json, name = (
            msgspec.json.encode(value.get("result")),
            next(iter(value.get("types", ())), ""),
        )
        converted = self._members.get(name, self._convert)(json)
        if (
            name
            and name not in self._members
            and (self._members or fields_of(converted))
            and type(converted).__name__ != name
        ):
            raise ValueError(f"it is a {name}")
        if value.get("unfit") and self._rivals:
            raise ValueError(AMBIGUOUS)
        return converted

    def _keeps_classes(self, result: Any, converted: Any) -> bool:
        declared = next((each for each in type(result).__mro__ if each in self._rivals), None)
        if declared is not None and type(converted) is not declared:
            return False
        return (
            all(map(self._keeps_classes, _parts_of(result), _parts_of(converted)))
            if type(result) is type(converted)
            else True
        )


def received_converter(kind: Any) -> Callable[[Any], Any]:
    """For a signal or an answer, whose sender names no class. It raises ValueError for a value that does not fit."""
    records = record_converters(kind)
    return partial(_received, records, json_converter(kind)) if records else value_converter(kind)


def _received(records: Records, convert: Callable[[bytes], Any], value: Any) -> Any:
    record = only_closest(records, value, lambda reason: error("INVALID_REQUEST", reason=reason))
    return convert(msgspec.json.encode(value)) if record is None else record


def _parts_of(value: Any) -> Iterable[Any]:
    return (
        value
        if isinstance(value, list | tuple)
        else (value if isinstance(value, dict) else fields_of(value)).values()
    )


def _alternatives(kind: Any) -> list[Any]:
    """Empty unless it is a union of several types besides None."""
    members = [each for each in union_members(kind) if each is not type(None)]
    return members if len(members) > 1 else []


def _classes_in_unions(kinds: list[Any]) -> set[type]:
    """Also the items of a member."""
    members = (member for each in kinds for member in _alternatives(each))
    classes = {
        one
        for each in members
        for one in (get_origin(each) or each, *get_args(each))
        if isinstance(one, type)
    }
    # JSON keeps numbers apart, and a whole one is a valid float
    return classes - {bool, int, float, object}


def _kinds_in(kind: Any) -> list[Any]:
    """A type, with those of its items and fields at any depth."""
    kinds = [kind]
    for each in kinds:  # the list grows
        inner = [*union_members(each), *get_args(each)]
        if isinstance(each, type) and hasattr(each, "model_fields"):
            inner += [field.annotation for field in each.model_fields.values()]
        elif is_dataclass(each):
            with suppress(NameError):
                inner += get_type_hints(each).values()
        kinds += [one for one in inner if one not in kinds]
    return kinds


_cached_converter: Final = lru_cache(maxsize=1024)(ResultType)


def result_converter(kind: Any) -> ResultType | None:
    """None: the result stays as JSON makes it. Raises INVALID_REQUEST."""
    if kind is Any or kind is object:
        return None
    try:
        return _cached_converter(kind)
    except TypeError as failure:
        raise error("INVALID_REQUEST", reason=f"a step cannot store a {kind}: {failure}") from None
