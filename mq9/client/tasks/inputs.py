"""Converts the payload of a message to the type of the first parameter of a function.

    parameter                       gets
    message: mq9.Message            the message itself
    file: mq9.File                  the payload, without a download
    text: str, data: bytes          the payload
    order: Order, numbers: list     the JSON value
    any other type                  what the sender sent, if it fits
    no annotation                   what the sender sent

Classes are dataclasses, TypedDicts, or models of msgspec or pydantic. Other types include unions,
literals, enums, aliases and the types of pydantic.

A payload is tried both as text and as JSON, because other NATS clients cannot mark its type. If it
does not fit, the converter raises TaskFailed.
"""

import inspect
from collections.abc import Callable
from contextlib import suppress
from functools import cached_property, partial
from typing import Any, Final, TypeVar

import msgspec

from mq9.client.data.files import File
from mq9.client.data.message import Message, exact_value
from mq9.client.tasks.annotations import evaluating, is_pydantic, union_members
from mq9.client.tasks.received_values import ReceivedType, may_have_long_number
from mq9.client.tasks.status import TaskFailed
from mq9.client.tasks.unions import Records, competing_records, name_of, only_closest
from mq9.client.tasks.unread_keys import warn_of_other_spellings
from mq9.common.files import exact_json
from mq9.errors import error

Convert = Callable[[Message], Any]

_ANY: Final = (inspect.Parameter.empty, Any, object)


def converter(kind: Any) -> Convert:
    """Return the function that converts messages to the annotation `kind`.

    Raises INVALID_REQUEST if no message can ever be converted.
    """
    if isinstance(kind, TypeVar):
        kind = kind.__bound__ or Any
    members = list(union_members(kind))
    if Message in members:
        return itself
    if members == [File]:
        return as_file
    if any(member in _ANY for member in members):
        return lambda message: message.value
    if members == [bytes]:
        return lambda message: message.payload
    if kind is str:
        return _text
    convert, records = _typed_converter(kind, members), record_converters(kind)
    return partial(_as_closest_record, kind, records, convert) if records else convert


def _typed_converter(kind: Any, members: list[Any]) -> Convert:
    try:
        return _TypedConverter(kind, members)
    except TypeError as failure:
        if len(members) == 1:
            raise error(
                "INVALID_REQUEST", reason=f"no payload can become a {kind}: {failure}"
            ) from None
    # msgspec cannot combine these types, so the members are tried in order.
    return partial(_first_that_fits, members, [converter(member) for member in members])


def itself(message: Message) -> Message:
    """Return the message, for a function that reads the content itself."""
    return message


def as_file(message: Message) -> File:
    """Return the content as a `File`, without downloading it."""
    return message.file


def value_converter(kind: Any) -> Callable[[Any], Any]:
    """Return a function that converts a decoded JSON value to `kind`, or raises ValueError."""
    return _TypedConverter(kind, []).from_value


def received_converter(kind: Any) -> Callable[[Any], Any]:
    """Return the converter for a signal, an answer or a result, whose sender names no class.

    The converter raises ValueError for a value that does not fit.
    """
    if records := record_converters(kind):
        return partial(_received_record, kind, records, json_converter(kind))
    return partial(ReceivedType(kind).convert, convert=value_converter(kind))


def _received_record(
    kind: Any, records: Records, convert: Callable[[bytes], Any], value: Any
) -> Any:
    record = only_closest(records, value, lambda reason: error("INVALID_REQUEST", reason=reason))
    warn_of_other_spellings(value, record, kind)
    return convert(exact_json.encode(value)) if record is None else record


def result_converter(kind: Any, *, is_sealed: bool = False) -> Callable[[Any], Any]:
    """Return the converter for the result of a task. Both raise INVALID_REQUEST."""
    if kind is None:
        return exact_json.for_program
    try:
        convert = received_converter(kind)
    except TypeError as failure:
        reason = f"no result can become a {kind}: {failure}"
        raise error("INVALID_REQUEST", reason=reason) from None

    def converted(result: Any) -> Any:
        try:
            return convert(result)
        except ValueError as failure:
            detail = "" if is_sealed else f": {failure}"  # It can quote the value.
            reason = f"the result does not fit the type {name_of(kind)}{detail}"
            raise error("INVALID_REQUEST", reason=reason) from None

    return converted


def json_converter(kind: Any) -> Callable[[bytes], Any]:
    """Return a function that converts JSON to `kind`, or raises ValueError.

    Raises TypeError if no JSON can ever be converted.
    """
    try:
        return _TypedConverter(kind, []).from_json
    except TypeError:
        members = list(union_members(kind))
        if len(members) == 1:
            raise
    # msgspec cannot combine these types, so the members are tried in order.
    return partial(_first_json_that_fits, [json_converter(member) for member in members])


def json_serializer(kind: Any) -> Callable[[Any], bytes]:
    """Return the inverse of `json_converter`, for a type of pydantic."""
    from pydantic import TypeAdapter  # noqa: PLC0415  # It is optional.

    return partial(TypeAdapter(kind).dump_json, warnings=False)


def record_converters(kind: Any) -> Records:
    """Return a converter for each member of a union that competes for a JSON object."""
    return {
        name_of(each): json_converter(each) for each in competing_records(list(union_members(kind)))
    }


def _as_closest_record(kind: Any, records: Records, convert: Convert, message: Message) -> Any:
    value = None if message.has_files else exact_value(message)
    record = only_closest(records, value, lambda reason: TaskFailed(f"invalid input: {reason}"))
    warn_of_other_spellings(value, record, kind)
    return convert(message) if record is None else record


def _first_json_that_fits(converters: list[Callable[[bytes], Any]], json: bytes) -> Any:
    for convert in converters[:-1]:
        with suppress(ValueError):
            return convert(json)
    return converters[-1](json)


def _first_that_fits(members: list[Any], converters: list[Convert], message: Message) -> Any:
    if str in members and isinstance(message.value, str):
        return message.value
    failures = []
    for convert in converters:
        try:
            return convert(message)
        except TaskFailed as failure:
            failures.append(failure)
    raise failures[0]


def _text(message: Message) -> str:
    if message.headers and isinstance(value := message.value, str):
        return value  # An example is a date, which is JSON with quotes.
    try:
        return message.payload.decode()
    except UnicodeDecodeError as failure:
        raise TaskFailed(f"invalid input: the payload is not text: {failure}") from failure


class _TypedConverter:
    """Converts a payload with msgspec or pydantic.

    Raises TypeError if msgspec does not support the type.
    """

    def __init__(self, kind: Any, members: list[Any]) -> None:
        self._kind = kind
        self._accepts_bytes = bytes in members
        self._accepts_text = str in members
        self._is_number = kind is int or kind is float
        self.from_json: Callable[[bytes], Any]
        self.from_value: Callable[[Any], Any]
        if is_pydantic(kind):
            # The library is optional, but the program has imported it.
            from pydantic import TypeAdapter  # noqa: PLC0415

            adapter = TypeAdapter(kind)
            self.from_json = adapter.validate_json
            self.from_value = lambda value: adapter.validate_python(exact_json.for_program(value))
            return
        with evaluating(kind):
            self.from_json = msgspec.json.Decoder(
                kind, dec_hook=_validate, float_hook=exact_json.parse_for_program
            ).decode
        self.from_value = self._from_builtins

    def _from_builtins(self, value: Any) -> Any:
        rounded = exact_json.for_program(value)
        if rounded is not value:
            # From JSON, msgspec rounds only the fractions that have no type.
            with suppress(TypeError):  # A value with a file has no JSON.
                return self.from_json(exact_json.encode(value))
        try:
            return msgspec.convert(rounded, self._kind, str_keys=True, dec_hook=_validate)
        except msgspec.ValidationError as failure:
            # msgspec refuses a subclass for a `float`, but reads the same number from JSON.
            if exact_json.LongFloat.__name__ in str(failure):
                with suppress(TypeError):  # A value with a file has no JSON.
                    return self.from_json(exact_json.encode(value))
            raise

    @cached_property
    def _received(self) -> ReceivedType:
        return ReceivedType(self._kind)

    def _from_payload(self, payload: bytes, value: Any) -> Any:
        """Convert JSON whose value is known. Only the payload has the zero of 19.90."""

        def convert(prepared: Any) -> Any:
            return self.from_json(payload if prepared is value else exact_json.encode(prepared))

        return self._received.convert(value, convert, checks_numbers=may_have_long_number(payload))

    def _from_unmarked(self, payload: bytes) -> Any:
        try:
            value = exact_json.decode(payload)
        except msgspec.MsgspecError:  # pydantic also reads the NaN and Infinity of `json.dumps`.
            return self.from_json(payload)
        return self._from_payload(payload, value)

    def __call__(self, message: Message) -> Any:
        value = exact_value(message)
        is_text = isinstance(value, str)
        if isinstance(value, bytes):
            if self._accepts_bytes:
                return message.payload
            raise TaskFailed("invalid input: the payload is neither text nor JSON")
        if is_text and self._accepts_bytes and not self._accepts_text:
            return message.payload
        if is_text and self._is_number:
            # Text is never a number, so this shortcut saves the first try below, and its exception.
            try:
                return self._from_unmarked(message.payload)
            except ValueError:
                pass  # The steps below choose the reason.

        try:
            if is_text or message.has_files:
                return self._received.convert(value, self.from_value)
            return self._from_payload(message.payload, value)
        except ValueError as failure:
            # The traceback refers to this frame. That cycle would keep the whole task in memory
            # until a garbage collection.
            problem = failure.with_traceback(None)
        # The sender may not have marked the type, so read text as JSON, and JSON as text.
        try:
            return (
                self._from_unmarked(message.payload) if is_text else self.from_value(message.text)
            )
        except ValueError as failure:
            reason = failure if is_text and _looks_like_json(message.payload) else problem
            raise TaskFailed(f"invalid input: {reason}") from failure


def _looks_like_json(payload: bytes) -> bool:
    if payload[:1] in (b"{", b"["):
        return True
    try:
        msgspec.json.decode(payload)
    except ValueError:
        return False
    return True


def _validate(kind: Any, value: Any) -> Any:
    """Create what msgspec does not know: a pydantic model, or a subclass of text or numbers.

    msgspec rejects a result that has the wrong type.
    """
    if hasattr(kind, "model_validate"):
        return kind.model_validate(value)
    if not isinstance(kind, type) or isinstance(value, bool):
        return value
    if issubclass(kind, str):
        return kind(value) if isinstance(value, str) else value
    # The key of an object is text, also if it stands for a number.
    if issubclass(kind, int) and isinstance(value, int | str):
        return kind(int(value))
    if issubclass(kind, float) and isinstance(value, int | float | str):
        return kind(float(value))
    return value


def is_unknown_to_pydantic(kind: Any) -> bool:
    """Whether a model can have a field of this class only as an arbitrary type, without JSON."""
    from pydantic import PydanticUserError, TypeAdapter  # noqa: PLC0415  # It is optional.

    try:
        TypeAdapter(kind)
    except PydanticUserError:
        return True
    return False
