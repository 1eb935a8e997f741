"""Which answers a question accepts: no IO.

The broker checks choices and JSON types. The worker checks again, because the broker knows no
classes, and cannot read sealed answers.
"""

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
from mq9.client.tasks.task_records import SEALED_REFUSAL
from mq9.client.tasks.unread_keys import check_spelling, gaps_in
from mq9.common.config.limits import APPROVERS_MAX, REFUSAL_BYTES_MAX
from mq9.common.files import exact_json
from mq9.common.files.json_depth import shallow
from mq9.errors import error
from mq9.protocol.duration import milliseconds
from mq9.protocol.reason import describe, short_reason

_TYPES: Final = {
    "boolean": bool,
    "integer": int,
    "number": float,
    "string": str,
    "object": dict,
    "array": list,
}
# Besides ValueError, the checks of a class raise these for a bad value.
_VALIDATION_ERRORS: Final = (ArithmeticError, AssertionError, LookupError, TypeError)


class AskOptions(TypedDict, total=False):
    """The answer is one of `choices`, or has a `type`: `bool`, `int`, a dataclass, an enum ... or
    the name of a JSON type.

    Without an answer in `timeout_s`, `ask` returns `default`. Without a default, the task fails
    then.

    Only `approvers` may answer: users, and groups as `group:NAME`. A function that asks again
    because it cannot use an answer gives its reason as `refusal`. Forms show `schema` in place of
    the JSON Schema of `type`; it checks nothing.
    """

    choices: Iterable[Any] | None
    type: Any
    timeout_s: Duration | None
    default: Any
    approvers: Iterable[str] | None
    refusal: str
    schema: dict[str, Any] | None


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
        self._is_sealed = is_sealed
        self._schema = options.get("schema")
        self.fields: dict[str, Any] = {}
        if (approvers := options.get("approvers")) is not None:
            self.fields["approvers"] = checked_approvers(approvers)
        if refusal := options.get("refusal"):
            self.set_refusal(str(refusal))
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

    @property
    def has_approvers(self) -> bool:
        return "approvers" in self.fields

    def set_refusal(self, reason: str) -> None:
        """Tell the person with the next question why the previous answer was not accepted."""
        shown = SEALED_REFUSAL if self._is_sealed else short_reason(reason, REFUSAL_BYTES_MAX)
        self.fields["refusal"] = shown

    def fields_with_schema(self, payload_max: int) -> dict[str, Any]:
        """Return `fields` for a new question. A replay needs no schema, and derives none."""
        has_form = (self.has_type or self._schema) and not self._choices
        schema = schema_of(self._kind, self._schema) if has_form else None
        # With a small `max_payload`, the question and the snapshot need the request.
        if schema is None or len(exact_json.encode(schema)) > payload_max // 8:
            return dict(self.fields)
        return self.fields | {"schema": schema}

    def accepted(self, answer: Any) -> Any:
        """Return a new answer as the function expects it. Raises ValueError if it does not fit."""
        try:
            json, result = self._decoded_or_parsed(answer)
        except _VALIDATION_ERRORS as problem:
            raise ValueError(describe(problem)) from problem
        if self.has_type and not self._choices:
            for gap in gaps_in(json, result, self._kind):
                check_spelling(gap.missing, gap.unknown, gap.place)
        return result

    def _decoded_or_parsed(self, answer: Any) -> tuple[Any, Any]:
        """Return the JSON value that fits, and its result. A person can often send only text."""
        try:
            return answer, self._decoded(answer)
        except ValueError:
            json = _json_in(answer)
            if json is answer:
                raise
        return json, self._decoded(json)

    def _decoded(self, answer: Any) -> Any:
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
            return self._decoded_or_parsed(answer)[1]
        if self._is_boolean:  # A release has added the type.
            return required_consent(answer)
        if self.has_type and self._convert is not None:
            return self._convert(answer)
        return self.use.false_if_no(exact_json.for_program(answer))

    def accepts(self, answer: Any) -> bool:
        """Whether `accepted` returns a value."""
        return not self.refusal_for(answer)

    def refusal_for(self, answer: Any) -> str:
        """Return why a new answer does not fit, or "" if it does."""
        try:
            self.accepted(answer)
        except ValueError as problem:
            return refusal_of(problem)
        return ""

    def fits_as_sent(self, answer: Any) -> bool:
        """Whether the answer itself has the type. Up to release 0.10, this was the only test."""
        try:
            self._decoded(answer)
        except ValueError:
            return False
        return True

    def has_declared_form(self, answer: Any) -> bool:
        """Whether the answer fits `type` and `choices`. What the source shows does not count."""
        return self.fits_as_sent(answer) or not (self.has_type or self._choices)


def checked_approvers(approvers: Any) -> list[str]:
    """Return the option `approvers` as a list. Raises INVALID_REQUEST.

    An empty list is an error, because a lookup that has found nobody must not let everybody answer.
    """
    is_list = isinstance(approvers, Iterable) and not isinstance(approvers, str)
    names = list(approvers) if is_list else []
    are_names = all(isinstance(name, str) and name for name in names)
    if not (are_names and 0 < len(names) <= APPROVERS_MAX):
        reason = f"`approvers` must be a list of 1 to {APPROVERS_MAX} users, or `group:NAME`"
        raise error("INVALID_REQUEST", reason=reason)
    return names


def refusal_of(problem: ValueError) -> str:
    """Return the text for a person about the error with which a type has refused an answer."""
    if not hasattr(problem, "from_exception_data"):
        return str(problem) or SEALED_REFUSAL
    # The text of pydantic's ValidationError is for programmers, with codes and links.
    validation: Any = problem
    return "; ".join(
        f"{'.'.join(map(str, each['loc']))}: {each['msg']}".removeprefix(": ")
        for each in validation.errors()
    )


def _json_in(answer: Any) -> Any:
    """Return the JSON in a text, with all digits of its numbers, or else the answer itself."""
    if isinstance(answer, str):
        with suppress(ValueError, RecursionError):
            return exact_json.decode(shallow(answer.removeprefix("\ufeff")).encode())
    return answer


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
