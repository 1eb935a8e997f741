"""The digests by which the history of a task knows the input of a call. No IO. docs/design/replay.md#journal has the rules."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any, Final
from uuid import UUID

import msgspec

from mq9.client.data.files import File
from mq9.client.data.sealing import stored_name
from mq9.client.inspection.subclasses import fields_of
from mq9.client.replay.journal import ANSWER, Row
from mq9.client.tasks.task_records import check_name  # noqa: F401  # earlier releases had it here

QUESTION: Final = "question"  # the name of those that have none
# of an object that JSON cannot represent
_NAMING_FIELDS: Final = ("id", "pk", "key", "name", "url", "path", "email")
_TRAITS: Final = (str, int, UUID, os.PathLike)
_PLAIN: Final = (str, int, float, list, dict)
_PARTS_MAX: Final = 20
_DEPTH_MAX: Final = 4


def unnamed_question(secret: str, question: Any) -> Row:
    """Its row in a snapshot. Equal questions get their answers in order, so it has no count."""
    return Row(ANSWER, stored_name(secret, QUESTION), f"{digest(secret, input_json([question]))}.0")


def digest(secret: str, json: bytes) -> str:
    """`secret` hides the inputs of a sealed task."""
    return hashlib.sha256(secret.encode() + json).hexdigest()[:16]


def shape_of(value: Any, depth: int = 0) -> str:
    """The field names of the classes in a value. A release changes these, and another item of a list does not."""
    if depth == _DEPTH_MAX:
        return ""
    if isinstance(value, list | tuple):
        return shape_of(value[0], depth + 1) if value else ""
    return "".join(
        f"{name}({shape_of(each, depth + 1)})" for name, each in fields_of(value).items()
    )


def traits_of(values: Iterable[Any], *, only_opaque: bool = False) -> list[Any]:
    """The texts and whole numbers that probably say which item a branch works on. `only_opaque`: those that no input has."""
    traits: list[Any] = []
    for value in values:
        if value is None or (only_opaque and isinstance(value, _PLAIN)):
            continue
        fields = (
            value
            if isinstance(value, dict)
            else {}
            if isinstance(value, _TRAITS)
            else fields_of(value)
        )
        if fields or isinstance(value, (*_TRAITS, tuple)):
            parts = value if isinstance(value, tuple) else fields.values() or [value]
            traits += () if only_opaque else islice(parts, _PARTS_MAX)
        elif not type(value).__module__.startswith("mq9."):
            traits += map(getattr(value, "__dict__", {}).get, _NAMING_FIELDS)
    return [each for each in traits if isinstance(each, _TRAITS)]


def is_opaque(value: Any) -> bool:
    """Whether an input has only the class of this value."""
    return not isinstance(value, _PLAIN) and input_json([value]) == input_json(
        [type(value).__name__]
    )


def captured_by(function: Callable[..., Any]) -> Iterator[Any]:
    """What a closure or a bound method has in place of arguments."""
    yield getattr(function, "__self__", None)
    yield from getattr(function, "__defaults__", None) or ()
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the variable has no value yet
            yield cell.cell_contents


def function_name(function: Callable[..., Any]) -> str:
    """A lambda has none, so its names and texts stand for it."""
    name = str(getattr(function, "__qualname__", type(function).__qualname__))
    code = getattr(function, "__code__", None) if name.endswith("<lambda>") else None
    return (
        repr([code.co_names, [each for each in code.co_consts if isinstance(each, str | int)]])
        if code
        else name
    )


def _outline(value: Any) -> Any:
    """What counts of a value that JSON cannot represent. Its address in memory differs in each run."""
    if hasattr(value, "model_dump") and not isinstance(value, type):  # pydantic
        return value.model_dump()
    if isinstance(value, File):
        return [value.name, getattr(value.source, "sha256", "")]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return str.__str__(value) if isinstance(value, str) else type(value).__name__


_encode_input: Final = msgspec.json.Encoder(enc_hook=_outline, order="deterministic").encode


def input_json(values: Iterable[Any]) -> bytes:
    """Bytes that are equal for equal values, also in another process."""
    parts = []
    for value in values:
        try:
            parts.append(_encode_input(value))
        except (TypeError, ValueError, RecursionError, msgspec.MsgspecError):
            # such as a dict whose keys have no order
            parts.append(type(value).__name__.encode())
    return b",".join(parts)
