"""Generates values as JSON text, and compares them without the JSON code of any client."""

import json
from collections.abc import Iterator
from decimal import Decimal
from random import Random
from typing import Any, Final

_random: Final = Random(9)
_TEXTS: Final = (
    *("", " ", "5", "no", "false", "null", "[1]", '{"a": 1}', '"quoted"', "1323460789004140544"),
    *(
        "\\",
        '\\" 98765432109876543.21',
        "a\r\nb\t",
        "\x00",
        "\u2028\u200f\x85",
        "\ufeffé😀",
        "<b>&amp;",
    ),
    "2027-01-04T09:30:00+01:00[Europe/Berlin]",
)
_EXPONENTS: Final = (*range(-25, 16), *range(23, 30))  # WHOLE_FLOATS are between them
_KEYS: Final = ("", "__proto__", "constructor", "toJSON", "$id", "snake_case", "Upper", "1", "é")

# Every client keeps these.
EDGES: Final = (
    *("null", "true", "false", "0", "-1", "[]", "{}", '[[], {"a": null}]'),
    *(str(each) for each in (2**31, 2**53, 2**53 + 1, 10**18, 2**63 - 1, -(2**63), 2**64 - 1)),
    *("1323460789004140544", "1323460789004140500"),
    *("0.1", "19.90", "0.30000000000000004", "1e-7", "5e-324", "1.7976931348623157e308", "6.02e23"),
    *map(json.dumps, _TEXTS),
    json.dumps({key: {"a": 1} for key in _KEYS}),
)
ORDINARY: Final = (
    *EDGES,
    *(str(sign * 2**bits + step) for bits in range(50, 63) for sign in (1, -1) for step in (-1, 0)),
    *(str(_random.randrange(10**digits)) for digits in range(1, 20) for _ in range(2)),
    *(repr(_random.uniform(-1, 1) * 10.0**exponent) for exponent in _EXPONENTS),
)
# JavaScript sends these on as the integers that they are exactly.
WHOLE_FLOATS: Final = ("3.75427292089747e17", "-7.800681760305755e19", "7.634170589467857e20")
# Rust's `Value` refuses these.
LARGE: Final = (
    *("98765432109876543.21", str(2**64), str(-(2**63) - 1), str(2**70), str(10**40 + 1)),
    *(f"{_random.randrange(10**digits, 10 ** (digits + 1))}.01" for digits in range(15, 24)),
)
# JavaScript, Go and Rust take the nearest float.
LONG_FRACTIONS: Final = ("0.123456789012345678", "-123456789.123456789012")


def document(values: tuple[str, ...]) -> str:
    return f'{{"rows": [{", ".join(values)}]}}'


def parse(text: str) -> Any:
    """A number with an exponent is a float. Java prints some with further digits: 4.9E-324."""

    def number(token: str) -> Decimal:
        return Decimal(repr(float(token)) if "e" in token.lower() else token)

    return json.loads(text, parse_float=number)


def differences(sent: Any, got: Any, path: str) -> Iterator[str]:
    """Numbers are equal if their digits have the same value: 19.90 can arrive as 19.9."""
    if isinstance(got, float):
        got = Decimal(repr(got))
    if isinstance(sent, dict) and isinstance(got, dict) and sent.keys() == got.keys():
        for key, value in sent.items():
            yield from differences(value, got[key], f"{path}.{key}")
    elif isinstance(sent, list) and isinstance(got, list) and len(sent) == len(got):
        for index, value in enumerate(sent):
            yield from differences(value, got[index], f"{path}[{index}]")
    elif sent != got or isinstance(sent, bool) != isinstance(got, bool):
        yield f"{path}: {sent!r:.200} became {got!r:.200}"
