"""Explains why a body with an unknown field is refused, and names the nearest known field.

`requests.decode` comes here only after its decoder has failed, so a correct request pays nothing.
"""

from collections.abc import Iterable
from difflib import get_close_matches
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import Raw
from msgspec.inspect import CollectionType, StructType, TupleType, Type, UnionType, type_info

from mq9.errors import error

_NAME_CHARS_MAX: Final = 64  # of a name that an error repeats
_SIMILARITY_MIN: Final = 0.55  # `ttl` for `ttl_ms` has 0.67
_objects: Final = msgspec.json.Decoder(dict[str, Raw])
_lists: Final = msgspec.json.Decoder(list[Raw])
_shape_of: Final = cache(type_info)


def nearest(name: str, known: Iterable[str]) -> str:
    """Return the known name that was probably meant; empty if none is similar."""
    similar = get_close_matches(name[:_NAME_CHARS_MAX].lower(), list(known), 1, _SIMILARITY_MIN)
    return similar[0] if similar else ""


def without_absent_fields(kind: Any, body: bytes) -> bytes:
    """Return JSON for this type without the unknown fields that are null, which means absent.

    Raises INVALID_REQUEST for any other unknown field, and a MsgspecError for invalid JSON.
    """
    return msgspec.json.encode(_checked(_shape_of(kind), Raw(body.strip()), ""))


def _checked(shape: Type, value: Raw, path: str) -> object:
    """Walk through the parts of a value for which `shape` has structs. The rest stays raw."""
    opening = bytes(memoryview(value)[:1])
    for each in _choices(shape):
        if isinstance(each, StructType) and opening == b"{":
            return _checked_object(each, _objects.decode(value), path)
        if isinstance(each, CollectionType) and opening == b"[" and _struct_in(each.item_type):
            return [_checked(each.item_type, item, path) for item in _lists.decode(value)]
        if isinstance(each, TupleType) and opening == b"[" and len(each.item_types) == 1:
            return [_checked(each.item_types[0], item, path) for item in _lists.decode(value)]
    return value


def _checked_object(shape: StructType, fields: dict[str, Raw], path: str) -> dict[str, object]:
    known = {field.encode_name: field.type for field in shape.fields}
    for name, value in fields.items():
        if shape.forbid_unknown_fields and name not in known and bytes(value) != b"null":
            shown = path + name[:_NAME_CHARS_MAX]
            reason = f"unknown field `{shown}`; {_advice(name, known, path)}"
            raise error("INVALID_REQUEST", reason=reason)
    return {
        name: _checked(known[name], value, f"{path}{name}.")
        for name, value in fields.items()
        if name in known
    }


def _advice(name: str, known: dict[str, Type], path: str) -> str:
    """Name the same field one level deeper, or else the nearest one, or else all."""
    for outer, shape in known.items():
        inner = _struct_in(shape)
        if inner is not None and any(field.encode_name == name for field in inner.fields):
            return f"did you mean `{path}{outer}.{name}`?"
    if similar := nearest(name, known):
        return f"did you mean `{path}{similar}`?"
    return f"the fields are {', '.join(known)}"


def _choices(shape: Type) -> tuple[Type, ...]:
    return shape.types if isinstance(shape, UnionType) else (shape,)


def _struct_in(shape: Type) -> StructType | None:
    return next((each for each in _choices(shape) if isinstance(each, StructType)), None)
