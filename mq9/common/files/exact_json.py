"""Decodes and encodes the JSON of users without rounding a number.

Integers of any size are exact in Python. A fraction with more digits than a float has, such as an
amount from Java or C#, becomes a `LongFloat`.

Many serializers refuse a subclass of `float`. So a value without a declared type passes
`for_program` on its way out of the client. docs/design/clients.md#values gives the reasons.
"""

import os
import re
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import repeat
from json import dumps as standard_dumps
from math import isfinite
from operator import is_
from typing import Any, Final, Self

import msgspec

_EXACT_CHARS_MAX: Final = 15  # A float keeps every number of this length.
_FLOAT_DIGITS: Final = 17  # They identify every float.
_NOT_ASCII: Final = re.compile(r"[^ -~]+")
_keeps_all_digits: Final = ContextVar("keeps_all_digits", default=False)


class LongFloat(float):
    """A float that prints, and is sent on, with all the digits that it has arrived with.

    Arithmetic uses the nearest float, and `Decimal(str(number))` is exact.
    """

    __slots__ = ("_text",)
    _text: str

    def __new__(cls, text: str | float) -> Self:
        number = super().__new__(cls, text)
        # `statistics` makes its results by calling the class of its inputs with a number.
        number._text = text if isinstance(text, str) else float.__repr__(number)
        return number

    def __repr__(self) -> str:
        return self._text

    def __reduce__(self) -> tuple[type[Self], tuple[str]]:
        return type(self), (self._text,)


def parse_float(text: str) -> float:
    """Convert a JSON number with a fraction or an exponent. Raises ValueError if it is too big."""
    nearest = _finite(text)
    is_short = nearest and len(text) <= _EXACT_CHARS_MAX
    if is_short or msgspec.json.encode(nearest).decode() == text:
        return nearest
    digits = significant_digits(text)
    if digits == significant_digits(repr(nearest)):
        return nearest
    # Some languages print a float with more digits than it needs.
    printed = f"{nearest:.{min(len(digits), _FLOAT_DIGITS) - 1}e}"
    return nearest if significant_digits(printed) == digits else LongFloat(text)


@contextmanager
def keeping_all_digits() -> Iterator[None]:
    """Let this block, and the tasks that start in it, get every `LongFloat`."""
    earlier = _keeps_all_digits.get()
    _keeps_all_digits.set(True)
    try:
        yield
    finally:
        # `reset` would fail if the garbage collector closes a coroutine in another context.
        _keeps_all_digits.set(earlier)


def keeps_all_digits() -> bool:
    """Whether the caller is inside `keeping_all_digits`."""
    return _keeps_all_digits.get()


def _is_on(variable: str) -> bool:
    return os.environ.get(variable, "").lower() in ("1", "true", "yes", "on")


def must_be_exact() -> bool:
    """Whether the program prefers a `LongFloat`, or an error, to a float that changes a number."""
    return _is_on("MQ9_EXACT_NUMBERS")


def takes_null_as_empty() -> bool:
    """Whether a declared list or dictionary accepts null, which Go sends for an empty one."""
    return _is_on("MQ9_NULL_AS_EMPTY")


def _number_for_program(number: LongFloat) -> float:
    is_requested = _is_on("MQ9_EXACT_FRACTIONS") or must_be_exact()
    return number if is_requested or _keeps_all_digits.get() else float(number)


def parse_for_program(text: str) -> float:
    """Convert a JSON number as `parse_float` and then `for_program` do."""
    number = parse_float(text)
    return _number_for_program(number) if isinstance(number, LongFloat) else number


def parse_or_infinity(text: str) -> float:
    """Like `parse_for_program`, but too big a number is infinite, as for `json.loads`."""
    nearest = float(text)
    return parse_for_program(text) if isfinite(nearest) else nearest


def for_program(value: Any) -> Any:
    """Return a decoded value with plain floats, unless the program wants all digits."""
    return _replaced(value, _number_for_program)


def with_plain_floats(value: Any) -> Any:
    """Return a decoded value without any `LongFloat`, for a library that refuses them."""
    return _replaced(value, float)


_MAY_CHANGE: Final = frozenset({LongFloat, dict, list})


def _replaced(value: Any, replace: Callable[[LongFloat], float]) -> Any:
    """Replace each `LongFloat`. A container without a change stays the same object."""
    kind = type(value)
    if kind not in _MAY_CHANGE:
        return value
    if kind is LongFloat:
        return replace(value)
    items = value.values() if kind is dict else value
    if _MAY_CHANGE.isdisjoint(map(type, items)):
        return value
    # A comprehension would need a second frame for each level of a deep value.
    new_items = list(map(_replaced, items, repeat(replace)))
    if all(map(is_, new_items, items)):
        return value
    return dict(zip(value, new_items, strict=True)) if kind is dict else new_items


def verbatim(text: str) -> msgspec.Raw:
    """Keep a number as it is written, also the zero of 19.90: the `float_hook` of the broker."""
    _finite(text)
    return msgspec.Raw(text)


def _finite(text: str) -> float:
    number = float(text)
    if not isfinite(number):
        raise ValueError("Number out of range")
    return number


def significant_digits(number: str) -> str:
    """Return a number without its sign, its point, its exponent and the zeros at both ends."""
    return number.lower().partition("e")[0].replace(".", "").strip("-0")


def as_raw(value: object) -> msgspec.Raw:
    """Return the JSON of a `LongFloat`: the `enc_hook` for decoded values."""
    if isinstance(value, LongFloat):
        return msgspec.Raw(repr(value))
    raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")


def as_float(value: object) -> float:
    """Return the nearest float of a `LongFloat`: the `enc_hook` for digests."""
    return float(bytes(as_raw(value)))


def rounded(json: bytes) -> bytes:
    """Return the output of `encode` with the nearest floats. Digests are made from this form."""
    return msgspec.json.encode(msgspec.json.decode(json))


def dumps(value: object, *, ensure_ascii: bool) -> str:
    """Return JSON for people, as `json.dumps` does. That alone would round a `LongFloat`."""
    mark = secrets.token_hex(16)
    text = standard_dumps(_marked(mark, value), ensure_ascii=ensure_ascii, default=str)
    return text.replace(f'"{mark}', "").replace(f'{mark}"', "")


def _marked(mark: str, part: object) -> object:
    """Return a value in which each `LongFloat` is a string between two marks."""
    marked = partial(_marked, mark)
    if isinstance(part, dict):
        return dict(zip(part, map(marked, part.values()), strict=True))
    if isinstance(part, list | tuple):
        return list(map(marked, part))
    return f"{mark}{part}{mark}" if isinstance(part, LongFloat) else part


def encode_ascii(value: object) -> str:
    """Return JSON that a header can contain. Unlike msgspec, `json` escapes other characters."""
    return _NOT_ASCII.sub(lambda found: standard_dumps(found[0])[1:-1], encode(value).decode())


def decode(json: bytes | str | msgspec.Raw) -> Any:
    """Return the value of JSON. Raises the errors of `msgspec.json.decode`."""
    return _decoder.decode(json)


_decoder: Final = msgspec.json.Decoder(float_hook=parse_float)
decode_for_program: Final = msgspec.json.Decoder(float_hook=parse_for_program).decode
encode: Final = msgspec.json.Encoder(enc_hook=as_raw).encode
