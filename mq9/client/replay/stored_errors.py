"""Turns an exception into JSON and back, for the replay of a handled error. It unpickles nothing.

A value in the exception comes back as it was, or else as a `StoredObject`, which raises NotStored
when the function needs more of it than the journal has. Exceptions often refer to requests and
clients, which have credentials. So of a library's object, only a few known attributes are stored.
"""

import re
import sys
from collections import Counter, OrderedDict, deque
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from math import isfinite
from pathlib import PurePath
from types import MemberDescriptorType, SimpleNamespace
from typing import Any, Final, NoReturn, cast
from urllib.parse import urlsplit
from uuid import UUID

import msgspec

from mq9.client.replay.classes import (
    UnknownClass,
    class_name,
    exception_class,
    global_class,
    is_of_program,
    namesakes_of,
    stand_in,
)
from mq9.common.files import exact_json

_DEPTH_MAX: Final = 24
_CHARS_MAX: Final = 256_000  # The limit for all values of one exception together.
_ITEM_CHARS: Final = 8  # Each value counts this much beside its text.
_MESSAGE_CHARS_MAX: Final = 32_000
_VALUES: Final = (Enum, date, time, timedelta, Decimal, UUID, bytes, msgspec.Struct)
_COLLECTIONS: Final[dict[str, Any]] = {
    each.__name__: each for each in (set, frozenset, deque, Counter, OrderedDict)
}
_REQUESTS: Final = ("request", "_request", "request_info")  # These fields have credentials.
_SECRET: Final = re.compile(
    r"auth(?!or$)|cookie|credential|dsn|header|key(_|$)|passw|secret|token(?!s)", re.IGNORECASE
)
_OF_REQUEST: Final = ("method", "id", "name")
_OF_RESPONSE: Final = (
    *_OF_REQUEST,
    "status_code",
    "status",
    "code",
    "reason",
    "reason_phrase",
    "ok",
    "is_success",
    "is_error",
    "is_client_error",
    "is_server_error",
    "text",
)


class NotStored(LookupError):
    """A replay needs a part of a result or exception that the journal lacks. The task pauses."""


class StoredObject(SimpleNamespace):
    """Stands in a replayed exception for an object such as an HTTP response, or a large value."""

    _kind = "object"
    _omitted: Iterable[str] = ()  # The other attributes of the original.

    def json(self) -> Any:
        return exact_json.decode_for_program(self.text)

    @property
    def content(self) -> bytes:
        return str.encode(self.text)

    def __getattr__(self, name: str) -> Any:
        if name in self._omitted:
            raise self._not_stored(f"`{name}` of")
        raise AttributeError(name)

    def __eq__(self, other: object) -> bool:
        if other is not self and other is not None:
            raise self._not_stored("the value of")
        return other is self

    __hash__ = None

    def __repr__(self) -> str:
        return f"<stored {self._kind}>"

    def __str__(self) -> str:
        if self._kind.startswith("builtins:"):
            raise self._not_stored("the value of")
        return repr(self)

    def _not_stored(self, part: str) -> NotStored:
        return NotStored(
            f"a replayed exception lacks {part} its {self._kind}: "
            "catch it inside the step, and return what you need"
        )


class _Headers(dict[str, str]):
    """The headers of a stored response, whose names are in lower case, and match in any case."""

    def __missing__(self, name: str) -> str:
        return dict(self)[name.lower()]

    def __contains__(self, name: object) -> bool:
        return super().__contains__(str(name).lower())

    def get(self, name: str, default: Any = None) -> Any:
        return super().get(name.lower(), default)


def chain_of(failure: BaseException, *, with_context: bool) -> list[BaseException]:
    """Return an exception with its causes and the members of its groups, each once."""
    chain = [failure]
    for each in chain:  # The list grows during the loop.
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        for linked in (*members, each.__cause__, each.__context__ if with_context else None):
            if linked is not None and not any(linked is known for known in chain):
                chain.append(linked)
    return chain


# --- To JSON --------------------------------------------------------------------------------------


def stored_error(failure: BaseException) -> dict[str, Any]:
    """Return the field `exception` of a row."""
    return _Encoder().error(failure)


def stored_with_contexts(failure: BaseException, handled: BaseException | None) -> dict[str, Any]:
    """Return `stored_error` with the `__context__` of each exception in it.

    `handled` is what the caller of the step is handling. It is left out, because a replay has its
    own. A context is not among the `fields`, where an unknown class pauses the task.
    """
    encoder = _Encoder()
    stored = encoder.error(failure)
    encoder.add_contexts([] if handled is None else chain_of(handled, with_context=True))
    return stored


class _Encoder:
    """Makes each value a scalar, a list, or an object whose keys say what it is."""

    def __init__(self) -> None:
        self._chars_left = _CHARS_MAX
        self._path: list[int] = []  # The ids of the values around the present one.
        # This is true inside an object that is not plain data, and may be a client of a service.
        self._hides_secrets = False
        # Each encoded exception, with its JSON and its path.
        self._errors: list[tuple[BaseException, dict[str, Any], list[int]]] = []

    def error(self, failure: BaseException) -> dict[str, Any]:
        kind, *bases = (
            _name_of(each)
            for each in type(failure).__mro__
            if issubclass(each, Exception) or each is type(failure)
        )
        # The small fields use the space first. The result has the original order again.
        encoded = {
            name: self._field(name, value)
            for name, value in sorted(_fields_of(failure), key=_is_large)
        }
        fields = {name: encoded[name] for name, _ in _fields_of(failure)}
        stored: dict[str, Any] = {
            "type": kind,
            "bases": bases,
            "message": _text(failure)[:_MESSAGE_CHARS_MAX],
            "fields": fields,
        }
        if global_class(kind) is type(failure):
            stored["global"] = True
        if namesakes := namesakes_of(type(failure)):
            stored["namesakes"] = namesakes
        if hasattr(failure, "from_exception_data"):  # This is the ValidationError of pydantic.
            validation: Any = failure
            stored["validation"] = self._value(
                [validation.title, validation.errors(include_url=False)]
            )
        self._errors.append((failure, stored, list(self._path)))
        return stored

    def add_contexts(self, excluded: list[BaseException]) -> None:
        """Add the contexts in the remaining space, so that they displace no field or cause."""
        for failure, stored, path in self._errors:  # The list grows during the loop.
            context = failure.__context__
            if failure.__suppress_context__:
                stored["suppress_context"] = True
            if context is None or any(context is each for each in excluded):
                continue
            if context is failure.__cause__:
                stored["context_is_cause"] = True
            elif not failure.__suppress_context__:  # `from None` often hides a credential.
                self._path = path or [id(failure)]
                if encoded := self._value(context).get("error"):
                    stored["context"] = encoded
                    self._chars_left -= len(encoded["message"])

    def _field(self, name: str, value: Any) -> Any:
        is_plain = isinstance(value, str | int | None) or _is_without_library(type(value))
        if name in _REQUESTS and not is_plain:
            return self._outline(value, _OF_REQUEST)
        return self._value(value)

    def _value(self, value: Any) -> Any:
        """Encode a value, or only its outline if it is too large, too deep or inside itself."""
        if value is None or type(value) in (bool, int, float, exact_json.LongFloat):
            self._chars_left -= _ITEM_CHARS
            if type(value) is float and not isfinite(value):
                return {"float": str(value)}
            return value
        size = _ITEM_CHARS + _size_of(value)
        if size > self._chars_left or len(self._path) == _DEPTH_MAX or id(value) in self._path:
            return self._outline(value, ())
        self._chars_left -= size
        self._path.append(id(value))
        try:
            return self._content(value)
        except Exception:  # noqa: BLE001  # The classes of a program can raise anything.
            return self._outline(value, ())
        finally:
            self._path.pop()

    def _content(self, value: Any) -> Any:
        """Encode a value according to its kind. `_restored_content` is the inverse."""
        kind = type(value)
        if _is_value(kind):
            json = (
                value.model_dump_json()
                if hasattr(value, "model_dump_json")
                else exact_json.encode(value).decode()
            )
            return {"class": _name_of(kind), "json": json}
        if isinstance(value, str):
            return _text(str.__str__(value))
        if isinstance(value, list):
            return [self._value(each) for each in value]
        if isinstance(value, tuple | set | frozenset | deque):
            return {"tuple": [self._value(each) for each in value], "of": _name_of(kind)}
        if isinstance(value, Mapping):
            return {
                "dict": [[self._value(key), self._named(key, each)] for key, each in value.items()],
                "of": _name_of(kind),
            }
        if isinstance(value, BaseException):
            return {"error": self.error(value)}
        if isinstance(value, PurePath):
            return {"path": str(value), "of": _name_of(kind)}
        if isinstance(value, type):
            return {"type": _name_of(value)}
        if is_dataclass(kind) or _is_without_library(kind):
            return self._instance(value)
        return self._outline(value, _OF_RESPONSE)

    def _instance(self, value: Any) -> dict[str, Any]:
        outer = self._hides_secrets
        self._hides_secrets = outer or not is_dataclass(value)
        fields = {name: self._named(name, each) for name, each in _attributes_of(value)}
        self._hides_secrets = outer
        return {"instance": fields, "of": _name_of(type(value))}

    def _named(self, name: object, value: Any) -> Any:
        """Encode an attribute or an item, or only its outline if its name suggests a secret."""
        is_secret = self._hides_secrets and isinstance(name, str) and _SECRET.search(name)
        return self._outline(value, ()) if is_secret else self._value(value)

    def _outline(self, value: Any, names: tuple[str, ...]) -> dict[str, Any]:
        """Encode only these attributes of an object whose other attributes can hold anything."""
        fields: dict[str, Any] = {}
        for name in names:
            with suppress(Exception):  # A property can raise anything, here and below.
                if isinstance(each := getattr(value, name), str | int | None):
                    fields[name] = self._value(each)
        with suppress(Exception):
            if names:
                url = urlsplit(str(value.url))
                fields["url"] = _text(
                    url._replace(netloc=url.netloc.rpartition("@")[2], query="").geturl()
                )
        with suppress(Exception):
            if fields.get("status_code") or fields.get("status"):
                headers = {name.lower(): _text(text) for name, text in value.headers.items()}
                fields["headers"] = {
                    name: text for name, text in headers.items() if "cookie" not in name
                }
        omitted: list[str] = []
        if self._chars_left > 0:
            omitted = [name for name in dir(value) if name[0] != "_" and name not in fields]
        self._chars_left -= sum(map(len, omitted))
        return {"object": fields, "of": _name_of(type(value)), "omitted": omitted}


def _size_of(value: Any) -> int:
    """Return the length of a text or a collection, without the content of its items."""
    if isinstance(value, str | bytes | list | tuple | set | frozenset | deque | dict):
        return len(value)
    return 0


def _is_large(field: tuple[str, Any]) -> bool:
    """The sort key that puts simple fields first, so that a large body cannot displace a status."""
    return not isinstance(field[1], str | int | Enum) or _size_of(field[1]) > _MESSAGE_CHARS_MAX


def _fields_of(failure: BaseException) -> Iterator[tuple[str, Any]]:
    """Yield the name and the value of each field that is stored with an exception."""
    yield "args", failure.args
    if failure.__cause__ is not None:
        yield "__cause__", failure.__cause__
    skipped = ""
    if isinstance(failure, BaseExceptionGroup):
        skipped = "exceptions"  # `args` has them too.
    elif isinstance(failure, AttributeError):
        skipped = "obj"
    for name, value in _attributes_of(failure):
        # An unset slot reads as None, but an OSError behaves differently if it is set to None.
        is_unset = value is None and name not in vars(failure)
        if name != skipped and not is_unset:
            yield name, value


def _attributes_of(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield the attributes of an object, from its `__dict__` and from its slots."""
    yield from getattr(value, "__dict__", {}).items()
    slots = (
        name
        for kind in type(value).__mro__
        for name, each in vars(kind).items()
        if type(each) is MemberDescriptorType
    )
    for name in slots:
        if not name.startswith("__") and hasattr(value, name):
            yield name, getattr(value, name)


def _text(value: object) -> str:
    try:
        return str(value).encode(errors="replace").decode()
    except Exception:  # noqa: BLE001  # The classes of a program can raise anything.
        return ""


def _is_value(kind: type) -> bool:
    """Whether the JSON of an instance and this class give the instance back."""
    return issubclass(kind, _VALUES) or hasattr(kind, "model_validate_json")


def _is_without_library(kind: type) -> bool:
    """Whether no library has a part in this class.

    The objects of a library can be connections, which have credentials.
    """
    return all(map(is_of_program, kind.__mro__[:-1]))


def _name_of(kind: type) -> str:
    return class_name(kind, ":")


# --- From JSON ------------------------------------------------------------------------------------


def restored_error(stored: dict[str, Any]) -> Exception:
    """Return an exception of the stored class. Raises UnknownClass.

    An exception of any other class could select another handler than in the first run.
    """
    fields = {name: _restored(value) for name, value in stored.get("fields", {}).items()}
    kind = exception_class(
        stored["type"],
        stored.get("bases", ()),
        stored.get("namesakes", ()),
        was_global=stored.get("global", False),
    )
    try:
        failure = _with_message(kind, fields, stored)
    except Exception as problem:  # The classes of a program can raise anything.
        raise UnknownClass(f"cannot create a {stored['type']}: {problem}") from problem
    # The class can be frozen, so this avoids its own `__setattr__`.
    BaseException.__setattr__(failure, "__context__", _restored_context(failure, stored))
    if stored.get("suppress_context"):
        BaseException.__setattr__(failure, "__suppress_context__", True)
    return failure


def raise_restored(failure: Exception) -> NoReturn:
    """Raise a restored exception, with the one that the caller is handling behind its contexts.

    In a handler, a plain `raise` would replace the context. The handled exception must stay in the
    chain, because the chain decides which errors are void.
    """
    oldest: BaseException = failure
    while oldest.__context__ is not None:
        oldest = oldest.__context__
    BaseException.__setattr__(oldest, "__context__", sys.exception())
    context = failure.__context__
    try:
        raise failure
    finally:
        BaseException.__setattr__(failure, "__context__", context)


def _restored_context(failure: Exception, stored: dict[str, Any]) -> BaseException | None:
    """A context selects no handler, so its nearest known base replaces an unknown class."""
    if stored.get("context_is_cause"):
        return failure.__cause__
    if context := stored.get("context"):
        names = [context["type"], *context["bases"]]
        for index, name in enumerate(names):
            with suppress(UnknownClass):
                return restored_error(context | {"type": name, "bases": names[index + 1 :]})
    return None


def _with_message(
    kind: type[Exception], fields: dict[str, Any], stored: dict[str, Any]
) -> Exception:
    """Create the exception, with a subclass if its own `__str__` lacks the stored message."""
    failure, message = _exception(kind, fields, stored), stored["message"]
    if _text(failure)[:_MESSAGE_CHARS_MAX] != message:
        with suppress(TypeError):  # A final class can have no subclass.
            return _exception(
                stand_in(kind.__name__, kind.__module__, [kind], __str__=lambda _: message),
                fields,
                stored,
            )
    return failure


def _exception(kind: Any, fields: dict[str, Any], stored: dict[str, Any]) -> Exception:
    if hasattr(kind, "from_exception_data"):
        failure = _validation_error(kind, *_restored(stored.get("validation", ["", []])))
    else:
        failure = _new_exception(kind, fields.get("args", ()))
    for name, value in fields.items():
        with suppress(AttributeError, TypeError):  # The attribute can be read-only.
            BaseException.__setattr__(failure, name, value)
    return cast("Exception", failure)


def _new_exception(kind: Any, args: Iterable[Any]) -> Any:
    """Create an exception without `__init__`, also if its `__new__` does not accept `args`."""
    with suppress(TypeError):
        return kind.__new__(kind, *args)
    built_in = next(each for each in kind.__mro__ if each.__module__ == "builtins")
    return built_in.__new__(kind, *args)


def _validation_error(kind: Any, title: str, errors: list[dict[str, Any]]) -> Any:
    with suppress(KeyError, TypeError):  # The program can have its own types of errors.
        return kind.from_exception_data(title, errors)
    custom = sys.modules["pydantic_core"].PydanticCustomError
    return kind.from_exception_data(
        title,
        [each | {"type": custom(each["type"], each["msg"], each.get("ctx"))} for each in errors],
    )


def _restored(value: Any) -> Any:
    if isinstance(value, list):
        return list(map(_restored, value))
    if not isinstance(value, dict):
        return value
    try:
        return _restored_content(value, value.get("of", "object"))
    except UnknownClass:  # This concerns a cause, or a member of a group.
        raise
    except Exception:  # noqa: BLE001  # Its class has changed, or a key was too large.
        return StoredObject(_kind=value.get("of", "object"))


def _restored_content(value: dict[str, Any], name: str) -> Any:
    """Decode a value according to its kind. This is the inverse of `_Encoder._content`."""
    kind, collection = global_class(name), _COLLECTIONS.get(name.partition(":")[2])
    match value:
        case {"float": text}:
            return float(text)
        case {"tuple": items}:
            is_named = (
                isinstance(kind, type) and issubclass(kind, tuple) and hasattr(kind, "_fields")
            )
            if is_named:
                return tuple.__new__(kind, _restored(items))
            return (collection or tuple)(_restored(items))
        case {"dict": pairs}:
            return (collection or dict)(dict(_restored(pairs)))
        case {"error": stored}:
            return restored_error(stored)
        case {"path": text} if issubclass(kind, PurePath):
            return kind(text)
        case {"type": type_name} if isinstance(kind := global_class(type_name), type):
            return kind
        case {"class": type_name, "json": json} if _is_value(kind := global_class(type_name)):
            if hasattr(kind, "model_validate_json"):
                return kind.model_validate_json(json)
            return msgspec.json.decode(json, type=kind)
        case {"instance": fields}:
            return _restored_instance(
                kind, {field: _restored(each) for field, each in fields.items()}
            )
    fields = {
        field: _Headers(each) if field == "headers" else _restored(each)
        for field, each in value["object"].items()
    }
    return StoredObject(**fields, _kind=name, _omitted=value.get("omitted", ()))


def _restored_instance(kind: Any, fields: dict[str, Any]) -> Any:
    if not (isinstance(kind, type) and (is_dataclass(kind) or _is_without_library(kind))):
        return StoredObject(**fields)
    instance: Any = object.__new__(kind)
    for name, value in fields.items():
        object.__setattr__(instance, name, value)
    return instance
