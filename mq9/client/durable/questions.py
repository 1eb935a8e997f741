"""Which answers a question accepts: no IO.

The broker checks choices and JSON types. The worker checks again, because the broker knows no
classes, and cannot read sealed answers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import is_dataclass
from enum import EnumType
from typing import Any, Final, Literal, TypedDict, get_args, get_origin, is_typeddict

import msgspec

from mq9.client.data.times import Duration, seconds
from mq9.client.data.values import encode_json
from mq9.client.data.wire import check_options
from mq9.client.inspection.answer_use import AnswerUse, required_consent
from mq9.client.tasks.inputs import received_converter
from mq9.client.tasks.json_schemas import schema_of
from mq9.common.files import exact_json
from mq9.errors import error
from mq9.protocol.duration import milliseconds

_TYPES: Final = {
    "boolean": bool,
    "integer": int,
    "number": float,
    "string": str,
    "object": dict,
    "array": list,
}


class AskOptions(TypedDict, total=False):
    """The answer is one of `choices`, or has a `type`: `bool`, `int`, a dataclass, an enum ... or
    the name of a JSON type.

    Without an answer in `timeout_s`, `ask` returns `default`. Without a default, the task fails
    then.
    """

    choices: Iterable[Any] | None
    type: Any
    timeout_s: Duration | None
    default: Any


class AnswerRules:
    """The options of one call of `ask`. `fields` is what the broker gets of them."""

    def __init__(self, options: AskOptions, *, is_sealed: bool) -> None:
        check_options(options, AskOptions)
        _check_default(options, is_sealed=is_sealed)
        kind = _class_of(options.get("type"))
        self.has_type = kind is not None and not isinstance(kind, AnswerUse)
        self.use = kind if isinstance(kind, AnswerUse) else AnswerUse(is_text=True)
        self._kind = kind
        self._is_boolean = kind is bool
        self._choices = _choices_of(options.get("choices"), kind)
        self._convert = _converter_for(kind)
        self.fields: dict[str, Any] = {}
        if (timeout_s := options.get("timeout_s")) is not None:
            self.fields["timeout_ms"] = milliseconds(seconds("timeout_s", timeout_s))
        if "default" in options:
            self.fields["default"] = msgspec.Raw(encode_json(options["default"], "default"))
        if is_sealed:  # The broker cannot check the answer.
            return
        if self._choices:
            self.fields["choices"] = [plain for _, plain in self._choices]
        if name := _json_type(kind):
            self.fields["type"] = name

    def fields_with_schema(self, payload_max: int) -> dict[str, Any]:
        """Return `fields` for a new question. A replay needs no schema, and derives none."""
        schema = schema_of(self._kind) if self.has_type and not self._choices else None
        # With a small `max_payload`, the question and the snapshot need the request.
        if schema is None or len(exact_json.encode(schema)) > payload_max // 8:
            return dict(self.fields)
        return self.fields | {"schema": schema}

    def accepted(self, answer: Any) -> Any:
        """Return the answer as the function expects it. Raises ValueError if it does not fit."""
        for choice, plain in self._choices:
            # In Python, True == 1.
            if plain == answer and isinstance(plain, bool) == isinstance(answer, bool):
                return self.use.false_if_no(choice)
        if self._choices:
            raise ValueError("the answer is none of the choices")
        if not self.has_type:
            answer = exact_json.for_program(answer)
        return answer if self._convert is None else self._convert(answer)

    def converted(self, answer: Any) -> Any:
        """Return an answer that an earlier run has accepted, perhaps under other rules.

        It is not judged again. Raises ValueError only if it cannot become a value of `type`.
        """
        with suppress(ValueError):
            return self.accepted(answer)
        if self._is_boolean:  # A release has added the type.
            return required_consent(answer)
        if self.has_type and self._convert is not None:
            return self._convert(answer)
        return self.use.false_if_no(exact_json.for_program(answer))

    def accepts(self, answer: Any) -> bool:
        """Whether `accepted` returns a value."""
        try:
            self.accepted(answer)
        except ValueError:
            return False
        return True

    def has_declared_form(self, answer: Any) -> bool:
        """Whether the answer fits `type` and `choices`. What the source shows does not count."""
        return self.accepts(answer) or not (self.has_type or self._choices)


def _converter_for(kind: Any) -> Callable[[Any], Any] | None:
    if isinstance(kind, AnswerUse):
        return kind.fit
    return None if kind is None else received_converter(kind)


def _check_default(options: AskOptions, *, is_sealed: bool) -> None:
    if "default" not in options:
        return
    if is_sealed:
        raise error(
            "INVALID_REQUEST",
            reason="`default` is not for sealed tasks: the broker cannot sign an answer",
        )
    if options.get("timeout_s") is None:
        raise error("INVALID_REQUEST", reason="`default` needs `timeout_s`")


def _class_of(kind: Any) -> Any:
    """Return the option `type`, with a class in place of the name of a JSON type."""
    if not isinstance(kind, str):
        return kind
    if kind not in _TYPES:
        raise error(
            "INVALID_REQUEST", reason=f"`type` must be a class, or one of {', '.join(_TYPES)}"
        )
    return _TYPES[kind]


def _choices_of(choices: Iterable[Any] | None, kind: Any) -> list[tuple[Any, Any]]:
    """Return each choice, with its value in JSON.

    An enum and a `Literal` have their own choices.
    """
    if choices is None and isinstance(kind, EnumType):
        choices = kind
    elif choices is None and get_origin(kind) is Literal:
        choices = get_args(kind)
    if choices is None:
        return []
    pairs = [(each, exact_json.decode(encode_json(each, "choices"))) for each in choices or ()]
    if isinstance(choices, str) or not pairs:
        raise error("INVALID_REQUEST", reason="`choices` must be a list with at least one answer")
    return pairs


def _json_type(kind: Any) -> str:
    """Return the name of the JSON type of an annotation, or "" if its values have no single one."""
    is_model = hasattr(kind, "model_validate") and not getattr(
        kind, "__pydantic_root_model__", False
    )
    if is_model or is_dataclass(kind) or is_typeddict(kind):
        return "object"
    return next((name for name, each in _TYPES.items() if each is (get_origin(kind) or kind)), "")
