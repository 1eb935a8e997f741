"""The declared type of the result of a step: how a row stores the result, and how a run reads it.

No type fails a task after its step has acted. A type that can never be stored is refused before
the step runs. Every other result gets its row, and the task pauses if its type cannot read it.

    result        the JSON of the result
    types         the member, if the declared type is a union
    subclasses    [[[], "", DESCRIPTION]], if these two do not give the result back: see
                  descriptions.py. Release 0.7 has a list of subclasses here, and finds none with
                  an empty name. So its workers pause the task instead of reading another value
    set_fields    for pydantic models with unset fields: see set_fields.py
"""

import inspect
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import suppress
from pathlib import PurePath
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple, get_args, get_origin
from weakref import WeakKeyDictionary

import msgspec
import msgspec.inspect

from mq9.client.data.hidden_fields import has_own_serializer, is_hidden, is_secret
from mq9.client.data.values import is_plain
from mq9.client.durable.descriptions import Describer, Description, restored, shown
from mq9.client.inspection.set_fields import restore_set_fields, set_fields_in
from mq9.client.inspection.subclasses import fields_of, with_subclass_parts
from mq9.client.replay.classes import subclasses_of
from mq9.client.runs.step_store import BYTES_TYPES, result_value
from mq9.client.tasks import declared_types as declared
from mq9.client.tasks.annotations import is_pydantic
from mq9.client.tasks.inputs import (
    is_unknown_to_pydantic,
    json_converter,
)
from mq9.client.tasks.task_records import result_in
from mq9.client.tasks.type_hints import IMPORT_ADVICE, MISSING_NAME, annotations_of, resolve
from mq9.client.tasks.unions import AMBIGUOUS, name_of
from mq9.client.tasks.unread_keys import warn_of_other_spellings
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, error

_JSON_CLASSES: Final = (dict, list, str, int, float)
_PLACE: Final = "result"

# Annotations that are text, by the file and the code of their function. The function itself would
# keep its variables alive.
_resolved: Final[dict[tuple[str, CodeType], Any]] = {}


def declared_type(function: Callable[..., Any]) -> Any:
    """Return what the function returns, or its coroutine. Raises INVALID_REQUEST."""
    if hasattr(function, "__wrapped__"):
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
        reason = (
            f"cannot read the result type of {function!r}: {failure}; {IMPORT_ADVICE}, or pass "
            "`type=`"
        )
        raise error("INVALID_REQUEST", reason=reason) from None


class StoredResult(NamedTuple):
    """`value` goes into the row. `lost` has the parts that it lacks, by their place."""

    value: dict[str, Any]
    lost: dict[str, Any]


class ResultType:
    """Raises INVALID_REQUEST if no result of this type can be stored.

    `unstored` names the fields whose values a row will lack.
    """

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._is_undeclared = all(each is Any for each in declared.members_of(kind))
        self._is_scalar = kind in (str, int, bool)
        self._alternatives = declared.alternatives_of(kind)
        with suppress(TypeError):  # then the description of each result names its members
            json_converter(kind)  # reports a name that the module lacks
        parts = list(_parts_of(_Part(kind, name_of(kind), is_pydantic(kind)), []))
        self._has_union = any(declared.alternatives_of(each.kind) for each in parts)
        self.unstored = [each.place for each in parts if _is_unstored(each)]

    def stored(self, result: Any) -> StoredResult:
        """The step has acted, so this accepts any result."""
        try:
            if isinstance(result, BYTES_TYPES) or (not self._has_union and is_plain(result)):
                return StoredResult(result_value(result, _PLACE), {})
        except Mq9Error, RecursionError:
            pass  # The result has half of a character, or contains itself, so it is described.
        describer = Describer()
        try:
            description = describer.describe(result, self._kind, _PLACE)
            set_fields = [] if self._is_undeclared else set_fields_in(result)
            exact_json.encode([description, set_fields])
        except Exception:  # noqa: BLE001  # the classes of a program can raise anything
            describer, set_fields = Describer(), []
            description = describer.lose(result, _PLACE)
        value = _value_with(description) | ({"set_fields": set_fields} if set_fields else {})
        return StoredResult(value, describer.lost)

    def read(self, value: dict[str, Any], lost: dict[str, Any]) -> Any:
        """Return the result in a row, for the first run and for each replay. Raises ValueError.

        `lost` is that of `stored` in the first run, and empty in a replay.
        """
        if self._is_scalar and value.keys() == {"result"} and type(value["result"]) is self._kind:
            return value["result"]  # JSON cannot change it, so it needs no conversion
        result = self._result_in(value, lost)
        restore_set_fields(result, value.get("set_fields", []))
        return result

    def _result_in(self, value: dict[str, Any], lost: dict[str, Any]) -> Any:
        match value.get("subclasses", []):
            case [[[], "", description]]:
                if "json" in description:
                    description = description | {"json": value["result"]}
                return restored(description, self._kind, lost)
            case parts:
                if self._is_undeclared or value.get("bytes"):
                    return exact_json.for_program(result_in(value))
                return with_subclass_parts(self._from_json(value), parts)

    def _from_json(self, value: dict[str, Any]) -> Any:
        name = next(iter(value.get("types", ())), "")
        kind = self._alternatives.get(name, self._kind)
        result = restored({"json": value.get("result")}, kind, {})
        warn_of_other_spellings(value.get("result"), result, kind)
        has_lost_member = name and name not in self._alternatives
        could_be_other = self._alternatives or fields_of(result)
        if has_lost_member and could_be_other and type(result).__name__ != name:
            raise ValueError(f"it is a {name}")
        # Release 0.7 has marked a result whose member it could not tell.
        if value.get("unfit") and self._has_union:
            raise ValueError(AMBIGUOUS)
        return result


def _value_with(description: Description) -> dict[str, Any]:
    value: dict[str, Any] = {"result": shown(description)}
    if description.keys() <= {"json", "type"}:
        return value | ({"types": [description["type"]]} if "type" in description else {})
    if "json" in description:  # `result` has it
        description = description | {"json": None}
    return value | {"subclasses": [[[], "", description]]}


# --- What a type shows before its step runs -------------------------------------------------------


class _Part(NamedTuple):
    """A declared type, or that of one of its items or fields."""

    kind: Any
    place: str
    is_in_pydantic: bool  # pydantic converts it, and knows more classes than msgspec
    is_optional: bool = False  # a program may never fill it
    model: Any = None  # the pydantic model that has it in the field `field`
    field: str = ""


def _parts_of(part: _Part, visited: list[Any]) -> Iterator[_Part]:
    """Yield a part with all that it contains.

    `visited` has the classes that need no second look.
    """
    yield part
    for member in declared.members_of(part.kind):
        kind = declared.class_of(member)
        if declared.has_fields(kind) or declared.has_named_keys(member) or hasattr(kind, "_fields"):
            if member not in visited:
                visited.append(member)
                for field in _fields_of(member, part):
                    yield from _parts_of(field, visited)
        elif declared.is_container(kind) and member not in visited:
            visited.append(member)  # an alias can contain itself
            for argument in get_args(declared.bare(member)):
                # A container in a field can stay empty.
                item = part._replace(
                    kind=argument, is_optional=part.is_optional or bool(part.field)
                )
                yield from _parts_of(item, visited)


def _fields_of(member: Any, owner: _Part) -> Iterator[_Part]:
    kind = get_origin(declared.bare(member)) or declared.bare(member)
    model = kind if hasattr(kind, "model_fields") else None
    for name, field_type in declared.field_types(member).items():
        if model is None or name in model.model_fields:
            has_choice = len(declared.members_of(field_type)) > 1
            is_optional = owner.is_optional or has_choice or declared.has_named_keys(member)
            yield _Part(
                kind=field_type,
                place=f"{kind.__name__}.{name}",
                is_in_pydantic=owner.is_in_pydantic or is_pydantic(kind),
                is_optional=is_optional,
                model=model,
                field=name,
            )


def _is_unstored(part: _Part) -> bool:
    """Whether a row will lack the value. Raises INVALID_REQUEST if that makes the step useless."""
    members = declared.members_of(part.kind)
    if part.model is None and any(map(is_secret, members)):
        return True
    if part.model is not None and is_hidden(part.model, part.field):
        return True
    opaque = [each for each in members if _is_opaque(each) and _has_no_serializer(part, each)]
    if opaque and not part.is_optional:
        raise error(
            "INVALID_REQUEST",
            reason="a step cannot store its result, because JSON has no form for the "
            f"{name_of(opaque[0])} in {part.place}: return a dataclass, a model or plain data",
        )
    return bool(opaque)


def _has_no_serializer(part: _Part, member: Any) -> bool:
    """Whether it is certain that neither pydantic nor the program can write this member."""
    model = part.model
    if model is None:
        return not part.is_in_pydantic
    if model.model_fields[part.field].metadata or has_own_serializer(model, part.field):
        return False
    return bool(model.model_config.get("arbitrary_types_allowed")) and is_unknown_to_pydantic(
        member
    )


def _is_opaque(member: Any) -> bool:
    """Whether no instance of this class can be rebuilt from a row."""
    kind = declared.class_of(member)
    if kind is None or member is not declared.bare(member) or declared.is_container(kind):
        return False
    if issubclass(kind, (*_JSON_CLASSES, PurePath)) or declared.has_fields(kind):
        return False
    try:
        is_unknown = isinstance(msgspec.inspect.type_info(kind), msgspec.inspect.CustomType)
    except TypeError:  # an enum whose values are not JSON; its members have names
        return False
    with suppress(TypeError):  # a protocol cannot tell
        is_unknown &= not any(issubclass(each, kind) for each in _JSON_CLASSES)
    is_of_pydantic = is_pydantic(kind) or hasattr(kind, "model_validate")
    is_base_of_records = any(map(declared.has_fields, subclasses_of(kind)))
    return is_unknown and not (is_of_pydantic or is_base_of_records)


_cached_type: Final = declared.cached(ResultType)
UNDECLARED: Final = ResultType(Any)
_types_by_function: Final[WeakKeyDictionary[FunctionType, ResultType]] = WeakKeyDictionary()


def declared_result_type(function: Callable[..., Any]) -> ResultType:
    """Return the type of a function's result. Raises INVALID_REQUEST.

    Reading an annotation is slow, so the type is kept for the functions and methods of modules. A
    local function is new in each run, and its type could refer to it and keep it alive.
    """
    definition = getattr(function, "__func__", function)
    if not isinstance(definition, FunctionType) or "<locals>" in definition.__qualname__:
        return result_converter(declared_type(function))
    result_type = _types_by_function.get(definition)
    if result_type is None:
        result_type = _types_by_function[definition] = result_converter(declared_type(function))
    return result_type


def result_converter(kind: Any) -> ResultType:
    """Return the type for an annotation. Raises INVALID_REQUEST."""
    try:
        return _cached_type(kind)
    except TypeError as failure:
        raise error("INVALID_REQUEST", reason=f"a step cannot store a {kind}: {failure}") from None
