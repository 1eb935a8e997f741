"""Decodes and encodes the JSON of users without rounding a number.

Integers of any size are exact in Python. A fraction with more digits than a float has, such as an
amount from Java or C#, becomes a `LongFloat`. docs/design/clients.md#values gives the reasons.
"""

from __future__ import annotations

import re
import secrets
from json import dumps as standard_dumps
from math import isfinite
from typing import Any, Final, Self

import msgspec

_EXACT_CHARS_MAX: Final = 15  # A float keeps every number of this length.
_FLOAT_DIGITS: Final = 17  # They identify every float.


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

    def marked(part: object) -> object:
        if isinstance(part, dict):
            return dict(zip(part, map(marked, part.values()), strict=True))
        if isinstance(part, list | tuple):
            return list(map(marked, part))
        return f"{mark}{part}{mark}" if isinstance(part, LongFloat) else part

    text = standard_dumps(marked(value), ensure_ascii=ensure_ascii, default=str)
    return text.replace(f'"{mark}', "").replace(f'{mark}"', "")


def encode_ascii(value: object) -> str:
    """Return JSON that a header can contain. Unlike msgspec, `json` escapes other characters."""
    return re.sub(r"[^ -~]+", lambda found: standard_dumps(found[0])[1:-1], encode(value).decode())


def decode(json: bytes | str | msgspec.Raw) -> Any:
    """Return the value of JSON. Raises the errors of `msgspec.json.decode`."""
    return _decoder.decode(json)


_decoder: Final = msgspec.json.Decoder(float_hook=parse_float)
encode: Final = msgspec.json.Encoder(enc_hook=as_raw).encode
