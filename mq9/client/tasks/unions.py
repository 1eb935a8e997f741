"""Decides which member of a union a JSON object is, if its sender has named no class. No I/O.

A *record* is a class with named fields. An object often fits several records, because they ignore
unknown fields or have defaults. The closest one wins, and a tie between different classes is an
error, unless the object has the tag of one: a field for which each has its own text as the default.
"""

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import is_dataclass
from enum import Enum
from typing import Any, Final, get_args, get_origin, is_typeddict

import msgspec

from mq9.client.data.values import encode_json
from mq9.common.files import exact_json

AMBIGUOUS: Final = (
    "JSON cannot tell the members of a union in it apart: give each a tag, such as a `Literal` "
    "field"
)

Records = dict[str, Callable[[bytes], Any]]  # The converter of each record, by its name.


def competing_records(members: list[Any]) -> list[Any]:
    """Return the records among the members, if there are several and no member is a dict."""
    records = [each for each in members if is_record(each) or is_typeddict(each)]
    has_dict = any((get_origin(each) or each) is dict for each in members)
    return records if len(records) > 1 and not has_dict else []


def closest(records: Records, value: dict[str, Any]) -> dict[str, Any]:
    """Convert an object to each of the closest records, and return the results by name.

    The closest records have the most of the object's fields, and then the fewest other fields.
    """
    json = exact_json.encode(value)
    by_rank: dict[tuple[int, int], dict[str, Any]] = {}
    for name, convert in records.items():
        with suppress(ValueError):
            converted = convert(json)
            fields = set(exact_json.decode(encode_json(converted, name)))
            rank = (len(fields.intersection(value)), -len(fields))
            by_rank.setdefault(rank, {})[name] = converted
    return by_rank[max(by_rank)] if by_rank else {}


def only_closest(records: Records, value: Any, refuse: Callable[[str], Exception]) -> Any:
    """Return the value as its closest record, or None if it fits no record.

    If it fits several equally well, this raises the exception that `refuse` makes of the reason.
    """
    fitting = closest(records, value) if isinstance(value, dict) else {}
    if not fitting or are_alike(fitting.values()):
        return next(iter(fitting.values()), None)
    tagged = _with_own_tag(list(fitting.values()))
    if len(tagged) != 1:
        raise refuse(f"the value fits {' and '.join(fitting)}; {AMBIGUOUS}")
    return tagged[0]


def _with_own_tag(records: list[Any]) -> list[Any]:
    """Return the records in which a field such as `kind: str = "refund"` has its default."""
    defaults = [_default_texts(type(each)) for each in records]
    shared = set(defaults[0]).intersection(*defaults)
    tags = [name for name in shared if len({each[name] for each in defaults}) == len(records)]
    return [
        record
        for record, own in zip(records, defaults, strict=True)
        if any(getattr(record, name) == own[name] for name in tags)
    ]


def _default_texts(kind: Any) -> dict[str, str | Enum]:
    """Return the defaults that can name a class. A flag, a number or an empty text cannot."""
    if issubclass(kind, msgspec.Struct):
        fields: Any = {each.name: each for each in msgspec.structs.fields(kind)}
    else:
        fields = getattr(kind, "model_fields", None) or getattr(kind, "__dataclass_fields__", {})
    defaults = {name: field.default for name, field in fields.items()}
    return {name: each for name, each in defaults.items() if isinstance(each, str | Enum) and each}


def are_alike(values: Iterable[Any]) -> bool:
    """Return whether all values have one class. Different TypedDicts all make a dict."""
    return len(set(map(type, values))) == 1


def name_of(kind: Any) -> str:
    """Return the name of a type, with the arguments of a generic one."""
    arguments = ", ".join(map(name_of, get_args(kind)))
    return str(getattr(kind, "__name__", kind)) + (f"[{arguments}]" if arguments else "")


def is_record(kind: Any) -> bool:
    """Return whether a type is a dataclass, or a model of pydantic or msgspec."""
    return isinstance(kind, type) and (
        is_dataclass(kind) or hasattr(kind, "model_fields") or issubclass(kind, msgspec.Struct)
    )
