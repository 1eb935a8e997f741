"""Values and their bytes: a value arrives as it was sent.

docs/design/clients.md#values gives the reasons for the rules.

    the program sends                      payload    header mq9-type
    bytes                                  the same   -
    text                                   UTF-8      `text` if it looks like a JSON object or list,
                                                      else none
    a dict, a list, a dataclass ...        JSON       -
    a number, a boolean, None              JSON       `json`

JSON cannot represent every value of Python. Those with an obvious form are converted: tuples become
lists, keys become text, dates are in ISO 8601, and dataclasses, msgspec and pydantic models become
objects. Sets become sorted lists and bytes become base64, with a DeprecationWarning, because the
receiver gets another type. All others raise INVALID_REQUEST, with the place of the value.
"""

import base64
import inspect
import os
import secrets
import warnings
from collections.abc import Mapping
from contextvars import ContextVar
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from math import isfinite
from typing import Any, Final
from uuid import UUID

import msgspec

from mq9.client.data.files import File
from mq9.client.data.hidden_fields import warn_of_hidden_fields
from mq9.client.data.set_order import with_sorted_sets
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, RequestError, error

TYPE: Final = "mq9-type"  # the header
JSON: Final = "json"
TEXT: Final = "text"

# msgspec encodes them exactly; a float may be NaN
_SCALARS: Final = frozenset({str, int, bool, type(None), exact_json.LongFloat})
_COMMON: Final = _SCALARS | {bytes, dict, list}
_KEYS: Final = frozenset({str})
_BYTES: Final = (bytes, bytearray, memoryview)
# msgspec has a text for them; a datetime is a date
_NAMED: Final = (date, time, timedelta, UUID, Decimal)
_CLASSES_MAX: Final = 1024  # in the cache; a function can define a new class in each run
_SPACE: Final = " \t\r\n"
_encode: Final = exact_json.encode
# not a parameter, because pydantic calls `file_mark` too
_files: ContextVar[dict[str, Any]] = ContextVar("files")


class FileInValue(RequestError):
    """A value contains a file.

    A caller that can upload files continues with `encode_with_files`.
    """


# --- Payloads -------------------------------------------------------------------------------------


def encode_payload(value: Any) -> tuple[bytes, str]:
    """Return the payload for a value, and its `mq9-type`, or "" if it needs none."""
    if isinstance(value, _BYTES):
        return bytes(value), ""
    if isinstance(value, str) and not isinstance(value, Enum):
        looks_like_json = value[:1] in ("{", "[") and value.rstrip(_SPACE)[-1] in "}]"
        return _utf8(value), TEXT if looks_like_json else ""
    if isinstance(value, Enum):
        return encode_payload(value.value)
    payload = encode_json(value, "payload")
    return payload, "" if payload[:1] in (b"{", b"[") else JSON


def is_sent_as_json(value: Any) -> bool:
    """Whether `encode_payload` certainly makes the JSON itself."""
    return not isinstance(value, (str, Enum, *_BYTES))


def is_file(value: Any) -> bool:
    """Whether the value is a path or a file object. objects.py sends their content."""
    if type(value) in _COMMON:
        return False
    is_stream = callable(getattr(value, "read", None)) and (
        hasattr(value, "readable") or hasattr(value, "seek")
    )
    return is_stream or isinstance(value, os.PathLike | File)


def decode_payload(payload: bytes, headers: Mapping[str, str], *, is_exact: bool = False) -> Any:
    """Return the value that the sender has sent: JSON, text or bytes.

    `is_exact` keeps the digits of every fraction, for a declared type.
    """
    kind = _type_in(headers) if headers else ""
    if kind == JSON or (kind != TEXT and payload[:1] in (b"{", b"[")):
        decode = exact_json.decode if is_exact else exact_json.decode_for_program
        try:
            return decode(payload)
        except msgspec.MsgspecError, UnicodeDecodeError, RecursionError:
            pass
    try:
        return payload.decode()
    except UnicodeDecodeError:
        return payload


def _type_in(headers: Mapping[str, str]) -> str:
    """Return the value of `mq9-type`, in any case: some clients change the case of header names."""
    return headers.get(TYPE) or next(
        (value for name, value in headers.items() if name.lower() == TYPE), ""
    )


def _utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as failure:
        raise _invalid(
            f"the text contains {text[failure.start]!r}, which is half of a character"
        ) from None


# --- JSON -----------------------------------------------------------------------------------------


def encode_json(value: Any, name: str) -> bytes:
    """Return `value` as JSON. `name` is what an error calls it, for example `result`."""
    try:
        return _encode(_as_plain(value, name))
    except RecursionError:
        raise _invalid(f"{name} contains itself, or is nested too deeply") from None
    except UnicodeEncodeError as failure:
        raise _invalid(
            f"{name} contains {failure.object[failure.start]!r}, which is half of a character"
        ) from None


def encode_with_files(value: Any, name: str) -> tuple[bytes, dict[str, Any]]:
    """Return `value` as JSON with a random mark for each file, and the files by their marks."""
    token = _files.set({})
    try:
        return encode_json(value, name), _files.get()
    finally:
        _files.reset(token)


def file_mark(file: Any, *, path: str = "a field") -> str:
    """Return the text that stands for a file until its upload.

    Raises FileInValue outside of `encode_with_files`.
    """
    files = _files.get(None)
    if files is None:
        hint = (
            "a file can be the whole payload of `Client.send`, or anywhere in the payload of "
            "`submit` and in a result"
        )
        failure = _invalid(f"JSON cannot represent a {type(file).__name__} ({path}): {hint}")
        raise FileInValue(failure.code, failure.text, status=failure.status)
    mark = next((mark for mark, each in files.items() if each is file), None) or secrets.token_hex(
        16
    )
    files[mark] = file
    return mark


def is_plain(value: Any) -> bool:
    """Whether msgspec encodes the value exactly.

    Most values are plain, so this has no loop in Python for their items.
    """
    kind = type(value)
    if kind is dict:
        if not _KEYS.issuperset(map(type, value)):
            return False
        items = value.values()
    elif kind is list or kind is tuple:
        items = value
    else:
        return kind in _SCALARS or (kind is float and isfinite(value))
    kinds = set(map(type, items))
    if kinds == {float}:
        # the first one is faster, but can overflow
        return isfinite(sum(items)) or all(map(isfinite, items))
    return kinds <= _SCALARS or all(map(is_plain, items))


def _as_plain(value: Any, path: str) -> Any:
    return value if is_plain(value) else _plain(value, path)


def _plain(value: Any, path: str) -> Any:
    """Return the value with everything converted that has a form in JSON."""
    value_class: type = type(value)
    if value_class in _SCALARS:
        return value
    if _is_model(value_class):
        return _as_plain(_dumped(value), path)
    if isinstance(value, Enum):
        return _plain(value.value, path)
    for kind in (bool, str, int):
        if isinstance(value, kind):
            return kind(value)
    if isinstance(value, float):
        if not isfinite(value):
            raise _invalid(f"JSON cannot represent {float(value)} ({path})")
        return float(value)
    if isinstance(value, Mapping):
        return _plain_object(value, path)
    if isinstance(value, list | tuple):
        return [_plain(item, f"{path}[{index}]") for index, item in enumerate(value)]
    if value is None:
        return None
    return _converted(value, path)


@lru_cache(maxsize=_CLASSES_MAX)
def _is_model(kind: type) -> bool:
    """Whether this is a class of pydantic that has no other form in JSON."""
    return hasattr(kind, "model_fields_set") and not issubclass(kind, Mapping)


def _plain_object(value: Mapping[Any, Any], path: str) -> dict[str, Any]:
    plain = {json_key(key, path): _plain(item, f"{path}[{key!r}]") for key, item in value.items()}
    if len(plain) < len(value):
        raise _invalid(f"{path} has two keys that are the same text in JSON")
    return plain


def json_key(key: Any, path: str) -> str:
    """Return the text that JSON has for a key of a dict. Raises INVALID_REQUEST."""
    plain = _plain(key, f"the key {key!r} of {path}")
    if isinstance(plain, str):
        return plain
    if isinstance(plain, dict | list | tuple):
        raise _invalid(f"the key {key!r} of {path} is not text")
    return _encode(plain).decode()


def _converted(value: Any, path: str) -> Any:
    """An object of a class with a form in JSON."""
    if isinstance(value, str | int | float):  # msgspec passes subclasses in a record to this hook
        return _plain(value, path)
    if isinstance(value, _NAMED):
        return msgspec.to_builtins(value)
    if isinstance(value, msgspec.Raw):
        return exact_json.decode(value)
    if isinstance(value, type):
        raise _invalid(f"JSON cannot represent the class {value.__name__} ({path})")
    if hasattr(value, "model_dump"):  # pydantic
        return _as_plain(_dumped(value), path)
    if hasattr(value, "__array__") and hasattr(value, "tolist"):  # numpy and similar libraries
        return _plain(value.tolist(), path)
    if (
        isinstance(value, msgspec.Struct)
        or hasattr(value, "__dataclass_fields__")
        or hasattr(value, "__attrs_attrs__")
    ):
        return _plain_record(value, path)
    if isinstance(value, _BYTES):
        _warn_of_conversion(
            "JSON with bytes, which arrive as base64 text,",
            "text, or send the bytes as a message or a file",
        )
        return base64.b64encode(bytes(value)).decode()
    if isinstance(value, set | frozenset):
        _warn_of_conversion("JSON with a set, which arrives as a list,", "a list")
        return with_sorted_sets(value, _plain(list(value), path))
    if is_file(value):
        return file_mark(value, path=path)
    raise _invalid(f"JSON cannot represent a {type(value).__name__} ({path})")


def _dumped(model: Any) -> Any:
    model_class: type = type(model)
    warn_of_hidden_fields(model_class)
    try:
        return with_sorted_sets(model, model.model_dump(mode="json", by_alias=True))
    except ValueError as failure:
        if FileInValue.__name__ in str(failure):  # pydantic keeps only the text of our exception
            file_mark(File(b""))
        raise


def _plain_record(value: Any, path: str) -> Any:
    """A dataclass, or a similar object.

    A parameter of the same class gets an equal one, also with bytes and sets in it.
    """
    try:
        plain = _as_plain(
            msgspec.to_builtins(
                value,
                str_keys=True,
                builtin_types=(exact_json.LongFloat,),
                enc_hook=lambda item: _converted(item, path),
            ),
            path,
        )
    except TypeError as failure:
        raise _invalid(f"{path}: {failure}") from None
    return with_sorted_sets(value, plain)


def _invalid(reason: str) -> Mq9Error:
    return error("INVALID_REQUEST", reason=reason)


def _warn_of_conversion(what: str, remedy: str) -> None:
    """Warn at the line of the nearest caller outside of mq9."""
    frame, stacklevel = inspect.currentframe(), 1
    while frame is not None and frame.f_globals.get("__name__", "").startswith("mq9."):
        frame, stacklevel = frame.f_back, stacklevel + 1
    warnings.warn(f"{what} is deprecated: use {remedy}", DeprecationWarning, stacklevel=stacklevel)
