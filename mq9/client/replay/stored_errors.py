"""Turns an exception into JSON and back, for the replay of a handled error. It imports nothing, and unpickles nothing."""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final, cast
from uuid import UUID

import msgspec

_DEPTH_MAX: Final = 5
_ITEMS_MAX: Final = 200
_CHARS_MAX: Final = 32_000
_VALUES: Final = (Enum, date, time, timedelta, Decimal, UUID, bytes, set, frozenset, msgspec.Struct)
_PRIVATE: Final = ("request", "_request", "request_info", "obj", "exceptions")  # a request has credentials
_OF_RESPONSE: Final = ("status_code", "status", "code", "reason", "reason_phrase", "text", "id", "name")


class StoredObject(SimpleNamespace):
    """In a replayed exception, this stands for an object such as an HTTP response."""

    def json(self) -> Any:
        return msgspec.json.decode(self.text)


class _Headers(dict[str, str]):
    def __missing__(self, name: str) -> str:
        return dict(self)[name.lower()]

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(name.lower(), default)


def stored_error(failure: BaseException, depth: int = 0) -> dict[str, Any]:
    """The field `exception` of a row."""
    kind, *bases = (_name_of(each) for each in type(failure).__mro__ if issubclass(each, Exception) or each is type(failure))
    fields = {name: _stored(value, depth + 1) for name, value in _fields_of(failure) if name not in _PRIVATE}
    return {"type": kind, "bases": bases, "message": _text(failure), "fields": fields}


def restored_error(stored: dict[str, Any]) -> Exception:
    """An exception of the stored class, or else of its nearest base class that is loaded."""
    fields = {name: _restored(value) for name, value in stored.get("fields", {}).items()}
    for kind in filter(None, map(_exception_class, [stored["type"], *stored.get("bases", ())])):
        with suppress(Exception):  # the classes of a program can raise anything
            return _with_message(kind, fields, stored["message"])
    return Exception(stored["message"])


def chain_of(failure: BaseException, *, with_context: bool) -> list[BaseException]:
    """An exception with its causes, and the members of groups."""
    chain = [failure]
    for each in chain:  # the list grows
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for linked in (*members, each.__cause__, each.__context__ if with_context else None):
            if linked is not None and not any(linked is known for known in chain):
                chain.append(linked)
    return chain


def _with_message(kind: type[Exception], fields: dict[str, Any], message: str) -> Exception:
    failure = _instance(kind, fields)
    if _text(failure) != message:
        with suppress(TypeError):  # a final class
            names = {"__str__": lambda _: message, "__module__": kind.__module__, "is_stand_in": True}
            return _instance(type(kind.__name__, (kind,), names), fields)
    return failure


def _instance(kind: Any, fields: dict[str, Any]) -> Exception:
    if hasattr(kind, "from_exception_data"):  # the ValidationError of pydantic
        failure = kind.from_exception_data("", [])
    else:
        failure = kind.__new__(kind, *fields.get("args", ()))
    for name, value in fields.items():
        with suppress(AttributeError, TypeError):  # it is read-only
            BaseException.__setattr__(failure, name, value)
    return cast("Exception", failure)


def _fields_of(failure: BaseException) -> Iterator[tuple[str, Any]]:
    yield "args", failure.args
    yield from vars(failure).items()
    slots = (name for kind in type(failure).__mro__ for name, each in vars(kind).items() if type(each) is MemberDescriptorType)
    for name in ("__cause__", *(each for each in slots if not each.startswith("__"))):
        if (value := getattr(failure, name, None)) is not None:
            yield name, value


def _text(value: object) -> str:
    try:
        return str(value)[:_CHARS_MAX].encode(errors="replace").decode()
    except Exception:  # noqa: BLE001  # the classes of a program can raise anything
        return ""


def _stored(value: Any, depth: int) -> Any:
    """A scalar, a list, or an object whose keys say what it is."""
    if value is None or type(value) in (bool, int, float):
        return value
    if type(value) is str:
        return _text(value)
    if depth > _DEPTH_MAX:
        return None
    if isinstance(value, list | tuple):
        items = [_stored(each, depth + 1) for each in value[:_ITEMS_MAX]]
        return items if isinstance(value, list) else {"tuple": items}
    if isinstance(value, Mapping):
        return {"dict": [[_stored(each, depth + 1) for each in pair] for pair in list(value.items())[:_ITEMS_MAX]]}
    return {"error": stored_error(value, depth)} if isinstance(value, BaseException) else _stored_object(value)


def _stored_object(value: Any) -> Any:
    with suppress(Exception):  # the classes of a program can raise anything, here and below
        if _is_value(type(value)):
            json = value.model_dump_json() if hasattr(value, "model_dump_json") else msgspec.json.encode(value).decode()
            return {"class": _name_of(type(value)), "json": json}
    fields: dict[str, Any] = {}
    for name in _OF_RESPONSE:
        with suppress(Exception):
            fields[name] = _stored(getattr(value, name), _DEPTH_MAX + 1)
    with suppress(Exception):
        if fields.get("status_code") or fields.get("status"):
            fields["headers"] = {
                name.lower(): _text(text) for name, text in value.headers.items() if "cookie" not in name.lower()
            }
    return {"object": fields}


def _restored(value: Any) -> Any:
    match value:
        case list():
            value = list(map(_restored, value))
        case {"tuple": items}:
            value = tuple(map(_restored, items))
        case {"dict": pairs}:
            value = {key: each for key, each in _restored(pairs) if key.__hash__}
        case {"error": stored}:
            value = restored_error(stored)
        case {"object": fields}:
            value = StoredObject(**fields | {"headers": _Headers(fields.get("headers", {}))})
        case {"class": name, "json": json}:
            value = _restored_value(_loaded(name), json)
    return value


def _restored_value(kind: Any, json: str) -> Any:
    with suppress(TypeError, ValueError, NameError):
        if isinstance(kind, type) and _is_value(kind):
            return (
                kind.model_validate_json(json) if hasattr(kind, "model_validate_json") else msgspec.json.decode(json, type=kind)
            )
    return msgspec.json.decode(json)


def _is_value(kind: type) -> bool:
    return issubclass(kind, _VALUES) or is_dataclass(kind) or hasattr(kind, "model_validate_json")


def _name_of(kind: type) -> str:
    return f"{kind.__module__}:{kind.__qualname__}"


def _loaded(name: str) -> Any:
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for part in path.split("."):
        found = getattr(found, "__dict__", {}).get(part)
    return found


def _exception_class(name: str) -> type[Exception] | None:
    """Also one that a function has defined, or that has moved to another module."""
    found = _loaded(name)
    if isinstance(found, type) and issubclass(found, Exception):
        return found
    classes = [Exception]
    for each in classes:  # the list grows
        classes += type.__subclasses__(each)
    named = [each for each in classes if each.__qualname__ == name.partition(":")[2] and not hasattr(each, "is_stand_in")]
    return named[-1] if len(set(map(_name_of, named))) == 1 else None
