"""The declared type of the result of a step, and the function that makes it from the stored JSON. No IO."""

from __future__ import annotations

import inspect
from collections.abc import Awaitable, Callable, Coroutine
from functools import lru_cache
from types import CodeType
from typing import Any, Final, get_args, get_origin

from mq9.client.tasks.inputs import json_converter
from mq9.client.tasks.type_hints import IMPORT_ADVICE, MISSING_NAME, annotations_of, resolve
from mq9.errors import error

Convert = Callable[[bytes], Any]

# Annotations that are text, by the file and the code of their function. The function itself would keep its variables alive.
_resolved: Final[dict[tuple[str, CodeType], Any]] = {}
_cached_converter: Final = lru_cache(maxsize=1024)(json_converter)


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


def result_converter(kind: Any) -> Convert | None:
    """None: the result stays as JSON makes it. Raises INVALID_REQUEST."""
    if kind is Any or kind is object:
        return None
    try:
        return _cached_converter(kind)
    except TypeError as failure:
        raise error("INVALID_REQUEST", reason=f"a step cannot store a {kind}: {failure}") from None
