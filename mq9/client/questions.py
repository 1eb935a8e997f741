"""Which answers a question accepts: no IO.

The broker checks choices and JSON types. The worker checks again, because the broker knows no classes, and cannot read sealed
answers.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import is_dataclass
from enum import EnumType
from typing import Any, Final, Literal, TypedDict, get_args, get_origin, is_typeddict

import msgspec

from mq9.client.inputs import value_converter
from mq9.client.times import Duration, seconds
from mq9.client.values import encode_json
from mq9.client.wire import check_options
from mq9.errors import error
from mq9.protocol.duration import milliseconds

_TYPES: Final = {"boolean": bool, "integer": int, "number": float, "string": str, "object": dict, "array": list}


class AskOptions(TypedDict, total=False):
    """The answer is one of `choices`, or has a `type`: `bool`, `int`, a dataclass, an enum ... or the name of a JSON type.

    Without an answer in `timeout_s`, `ask` returns `default`. Without a default, the task fails then.
    """

    choices: Iterable[Any] | None
    type: Any
    timeout_s: Duration | None
    default: Any


class AnswerRules:
    """The options of one call of `ask`. `fields` is what the broker gets of them."""

    def __init__(self, options: AskOptions, *, is_sealed: bool) -> None:
        check_options(options, AskOptions)
        kind, choices, timeout_s = options.get("type"), options.get("choices"), options.get("timeout_s")
        if "default" in options and (is_sealed or timeout_s is None):
            problem = "is not for sealed tasks: the broker cannot sign an answer" if is_sealed else "needs `timeout_s`"
            raise error("INVALID_REQUEST", reason=f"`default` {problem}")
        if isinstance(kind, str) and (kind := _TYPES.get(kind)) is None:
            raise error("INVALID_REQUEST", reason=f"`type` must be a class, or one of {', '.join(_TYPES)}")
        if choices is None:
            choices = kind if isinstance(kind, EnumType) else get_args(kind) if get_origin(kind) is Literal else None
        self._choices = [(each, msgspec.json.decode(encode_json(each, "choices"))) for each in choices or ()]
        if isinstance(choices, str) or (choices is not None and not self._choices):
            raise error("INVALID_REQUEST", reason="`choices` must be a list with at least one answer")
        self._convert = None if kind is None else value_converter(kind)
        self.fields: dict[str, Any] = {}
        if timeout_s is not None:
            self.fields["timeout_ms"] = milliseconds(seconds("timeout_s", timeout_s))
        if "default" in options:
            self.fields["default"] = msgspec.Raw(encode_json(options["default"], "default"))
        if self._choices and not is_sealed:
            self.fields["choices"] = [plain for _, plain in self._choices]
        if (name := _json_type(kind)) and not is_sealed:
            self.fields["type"] = name

    def accepted(self, answer: Any) -> Any:
        """The answer as the function expects it. Raises ValueError if it does not fit."""
        for choice, plain in self._choices:
            if plain == answer and isinstance(plain, bool) == isinstance(answer, bool):  # in Python, True == 1
                return choice
        if self._choices:
            raise ValueError("the answer is none of the choices")
        return answer if self._convert is None else self._convert(answer)


def _json_type(kind: Any) -> str:
    """Empty if the values of this annotation have no single type."""
    is_model = hasattr(kind, "model_validate") and not getattr(kind, "__pydantic_root_model__", False)
    if is_model or is_dataclass(kind) or is_typeddict(kind):
        return "object"
    return next((name for name, each in _TYPES.items() if each is (get_origin(kind) or kind)), "")
