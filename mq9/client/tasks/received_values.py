"""Prepares a value from another program for its declared type, before msgspec or pydantic gets it.

    the type     the value                                   the result
    float        a number whose whole digits would change    an error with the place
    Decimal      a number with more digits than a float      all its digits
    float        a fraction with more digits than a float    the nearest float
    list, dict   null, which Go sends for an empty one       an empty one
    datetime     a time of Java, with `[Europe/Berlin]`      the time with its offset
    any time     a time of Java without seconds              the full minute

The first rule needs MQ9_EXACT_NUMBERS=1, because a program can declare a float for a time in
nanoseconds. The rule for null needs MQ9_NULL_AS_EMPTY=1, because a program can rely on its type to
refuse a null. The last four rules apply only after the type has refused the value, so its
validators come first.
"""

import re
import sys
from collections.abc import Callable
from contextlib import suppress
from decimal import Decimal
from operator import is_
from typing import Any, Final

from msgspec import inspect

from mq9.client.tasks.unread_keys import warn_of_other_spellings
from mq9.common.files.exact_json import (
    LongFloat,
    must_be_exact,
    significant_digits,
    takes_null_as_empty,
)

_INTEGERS_END: Final = 2**53  # Below it, each integer is a float.
_ZONED_TIME: Final = re.compile(r"\A([-+\d]+T[-+\d:.Z]+)\[[^\[\]]+\]")
_FULL_MINUTE: Final = re.compile(r"\A(?:[-+\d]+T)?\d\d:\d\d(?=[-+Z]|\Z)")
_ANY: Final = inspect.AnyType()
_RECORDS: Final = (inspect.DataclassType, inspect.StructType, inspect.TypedDictType)
_PYDANTIC_TIMES: Final = ("AwareDatetime", "PastDatetime", "FutureDatetime")
_DIGITS_AS_ZEROS: Final = bytes.maketrans(b"123456789.E", b"0000000000e")


def may_have_long_number(json: bytes) -> bool:
    """Whether a number needs a closer look. This is much quicker than a walk through the value."""
    pattern = json.translate(_DIGITS_AS_ZEROS)
    return b"0" * 16 in pattern or b"0e-000" in pattern


class ReceivedType:
    """The type of an input, a signal, an answer or a result."""

    def __init__(self, kind: Any) -> None:
        self._kind = kind
        self._root = _node_of(kind)
        self._fields: dict[int, dict[str, inspect.Type]] = {}  # by the id of their node

    def convert(
        self, value: Any, convert: Callable[[Any], Any], *, checks_numbers: bool = True
    ) -> Any:
        """Return `convert` of the value, or of a changed copy. Raises ValueError."""
        exact = self._walk(value, self._root, "$", _exact_number) if checks_numbers else value
        try:
            result = convert(exact)
        except ValueError:
            usual = self._walk(exact, self._root, "$", _usual_form)
            if usual is exact:
                raise
            result = convert(usual)
        warn_of_other_spellings(value, result, self._kind)
        return result

    def _walk(
        self,
        value: Any,
        node: inspect.Type,
        place: str,
        rule: Callable[[Any, inspect.Type, str], Any],
    ) -> Any:
        """Apply a rule to each scalar. A container without a change stays the same object."""
        node = _member_for(value, node)
        if isinstance(node, inspect.AnyType):
            return value
        if isinstance(value, list):
            items = [
                self._walk(item, _item_node(node, index), f"{place}[{index}]", rule)
                for index, item in enumerate(value)
            ]
            return value if all(map(is_, items, value)) else items
        if isinstance(value, dict):
            fields = {
                name: self._walk(item, self._field_node(node, name), f"{place}.{name}", rule)
                for name, item in value.items()
            }
            return value if all(map(is_, fields.values(), value.values())) else fields
        return rule(value, node, place)

    def _field_node(self, node: inspect.Type, name: str) -> inspect.Type:
        if isinstance(node, inspect.DictType):
            return node.value_type
        key = id(node.cls if isinstance(node, inspect.CustomType) else node)
        if key not in self._fields:
            self._fields.setdefault(key, _fields_of(node))
        return self._fields[key].get(name, _ANY)


def _node_of(kind: Any) -> inspect.Type:
    with suppress(TypeError, NameError):  # Only pydantic knows this type.
        return inspect.type_info(kind)
    return _ANY


def _fields_of(node: inspect.Type) -> dict[str, inspect.Type]:
    """Return the fields of a record or a model of pydantic, by their names in JSON."""
    if isinstance(node, _RECORDS):
        return {field.encode_name: field.type for field in node.fields}
    model_fields = getattr(getattr(node, "cls", None), "model_fields", {})
    return {field.alias or name: _node_of(field.annotation) for name, field in model_fields.items()}


def _item_node(node: inspect.Type, index: int) -> inspect.Type:
    if isinstance(node, inspect.TupleType) and index < len(node.item_types):
        return node.item_types[index]
    return node.item_type if isinstance(node, inspect.CollectionType) else _ANY


def _member_for(value: Any, node: inspect.Type) -> inspect.Type:
    """Look through `Annotated` and `Optional`. In any other union, the library chooses."""
    if isinstance(node, inspect.Metadata):
        return _member_for(value, node.type)
    if not isinstance(node, inspect.UnionType):
        return node
    members = [each for each in node.types if not isinstance(each, inspect.NoneType)]
    kinds = set(map(type, members))
    if isinstance(value, LongFloat) and kinds == {inspect.DecimalType, inspect.IntType}:
        return inspect.DecimalType()
    return _member_for(value, members[0]) if value is not None and len(members) == 1 else _ANY


def _exact_number(value: Any, node: inspect.Type, place: str) -> Any:
    if isinstance(node, inspect.DecimalType) and isinstance(value, LongFloat):
        return repr(value)
    if isinstance(node, inspect.FloatType | inspect.IntType) and _would_change(value, node):
        raise ValueError(f"The type cannot hold the number {value!r:.60} - at `{place}`")
    return value


def _would_change(value: Any, node: inspect.Type) -> bool:
    """Whether a number loses whole digits, or becomes zero. A fraction takes the nearest float."""
    if isinstance(node, inspect.IntType):
        return isinstance(value, LongFloat)  # pydantic would take it if its float is whole
    if not must_be_exact():
        return False
    if isinstance(value, LongFloat):
        is_amount = abs(value) >= _INTEGERS_END and "e" not in repr(value).lower()
        return not value or (is_amount and Decimal(repr(value)) != int(value))
    if not isinstance(value, int) or abs(value) < _INTEGERS_END:
        return False
    if abs(value) > sys.float_info.max:
        return True
    if float(value) == value:  # JavaScript sends each large float in this form.
        return False
    return significant_digits(repr(float(value))) != significant_digits(str(value))


def _usual_form(value: Any, node: inspect.Type, _place: str) -> Any:
    if isinstance(value, LongFloat) and isinstance(node, inspect.FloatType):
        return float(value)
    is_empty = value is None and takes_null_as_empty()
    if is_empty and isinstance(node, inspect.CollectionType):
        return []
    if is_empty and isinstance(node, inspect.DictType):
        return {}
    if isinstance(value, str) and _is_time(node):
        return _usual_time(value)
    return value


def _usual_time(text: str) -> str:
    zoned = _ZONED_TIME.fullmatch(text)
    return _FULL_MINUTE.sub(r"\g<0>:00", zoned[1] if zoned else text)


def _is_time(node: inspect.Type) -> bool:
    if isinstance(node, inspect.CustomType):
        return node.cls.__module__ == "pydantic.types" and node.cls.__name__ in _PYDANTIC_TIMES
    return isinstance(node, inspect.DateTimeType | inspect.TimeType)
