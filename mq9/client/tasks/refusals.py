"""The answer "no" as a value that is false in a condition, and otherwise equals the answer. No IO.

Code that gets the answer to a question without a type may test it, or use it as text. A value
that is both false and equal to the text is right for either, so nobody needs to know which.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import is_dataclass
from typing import Any

import msgspec

from mq9.client.data.values import json_key
from mq9.common.files.json_depth import shallow
from mq9.errors import Mq9Error
from mq9.protocol.consent import CONSENT_FIELDS, consent_in


class RefusalText(str):
    """A text that means no, such as "no" or "Denied."."""

    __slots__ = ()

    def __bool__(self) -> bool:
        return False


class RefusalObject(dict[str, Any]):
    """An object that means no, such as `{"approved": false}`."""

    def __bool__(self) -> bool:
        return False


def parsed(answer: Any) -> Any:
    """Return the answer, or the JSON in it: a form or a chat can send JSON only as text."""
    text = answer.decode(errors="replace") if isinstance(answer, bytes) else answer
    if isinstance(text, str):
        with suppress(ValueError):
            return msgspec.json.decode(shallow(str(text).removeprefix("\ufeff")))
    return text


def is_refusal(value: Any) -> bool:
    """Whether `false_if_refusal` has made this value."""
    return isinstance(value, RefusalText | RefusalObject)


def false_if_refusal(answer: Any) -> Any:
    """Return an equal but false value if the answer means no, and otherwise the answer."""
    if type(answer) not in (str, dict) or consent_in(parsed(answer)) is not False:
        return answer
    if isinstance(answer, str):
        return RefusalText(answer)
    return RefusalObject(with_false_consent(answer))


def with_false_consent(answer: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of an object like `{"approved": "no"}` in which that field is false."""
    return answer | {
        name: false_if_refusal(answer[name]) for name in CONSENT_FIELDS if name in answer
    }


# JSON has only the text of a refusal. So whoever stores one also stores where it is.


def refusal_paths(value: Any, path: tuple[str, ...] = ()) -> Iterator[tuple[str, ...]]:
    """Yield the keys and indexes that lead to each refusal in the JSON of a value."""
    if is_refusal(value):
        yield path
        return
    for key, item in _items_of(value):
        if type(item) not in (str, int, float):
            yield from refusal_paths(item, (*path, _key_in_json(key)))


def has_refusal(value: Any) -> bool:
    """Whether the value is a refusal, or contains one."""
    return next(refusal_paths(value), None) is not None


def with_refusals(json: Any, paths: Iterable[Sequence[str]]) -> Any:
    """Make the refusals at these paths false again. This changes the lists and dicts in `json`."""
    for path in paths:
        json = _with_refusal(json, path)
    return json


def _with_refusal(json: Any, path: Sequence[str]) -> Any:
    if not path:
        return false_if_refusal(json)
    key, *rest = path
    if isinstance(json, dict) and key in json:
        json[key] = _with_refusal(json[key], rest)
    elif isinstance(json, list) and key.isdecimal() and int(key) < len(json):
        json[int(key)] = _with_refusal(json[int(key)], rest)
    return json


def _items_of(value: Any) -> Iterable[tuple[Any, Any]]:
    """Return the parts of a value, each with the key or the index that it has in JSON."""
    if isinstance(value, dict):
        return value.items()
    if isinstance(value, list | tuple):
        return enumerate(value)
    names = _json_names(type(value))
    return ((json_name, getattr(value, name, None)) for name, json_name in names.items())


def _json_names(kind: Any) -> dict[str, str]:
    """Return the JSON name of each field of a dataclass, a struct or a pydantic model."""
    if is_dataclass(kind):
        return {name: name for name in kind.__dataclass_fields__}
    if issubclass(kind, msgspec.Struct):
        return dict(zip(kind.__struct_fields__, kind.__struct_encode_fields__, strict=True))
    fields = getattr(kind, "model_fields", {})
    return {name: field.serialization_alias or name for name, field in fields.items()}


def _key_in_json(key: Any) -> str:
    """Return a key as JSON has it.

    A value with a key that JSON cannot represent is never stored, so any text serves for that key.
    """
    with suppress(Mq9Error):
        return json_key(key, "the value")
    return str(key)
