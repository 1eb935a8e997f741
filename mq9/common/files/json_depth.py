"""The one limit for the depth of JSON that comes from outside. No IO.

A decoder only fails at the end of the stack. So it accepts values that later code, with less space
on the stack, cannot read. The limit does not apply to the payloads of messages, or to stored data.
"""

from itertools import accumulate
from operator import add
from typing import Final

import msgspec

from mq9.common.config.limits import JSON_DEPTH_MAX

# a reply or an event puts its own objects and lists around the values of requests
REPLY_DEPTH_MAX: Final = JSON_DEPTH_MAX + 8

_DIGITS: Final = bytes.maketrans(b"[{]}", b"1100")
_OTHERS: Final = bytes(set(range(256)) - set(b'[{]}"'))
# One byte stands for eight brackets. The tables have the change of the level after all of them, and
# the highest level among them.
_LEVELS: Final = [
    list(accumulate(1 if digit == "1" else -1 for digit in f"{byte:08b}")) for byte in range(256)
]
_CHANGES: Final = bytes(levels[-1] % 256 for levels in _LEVELS)
_PEAKS: Final = bytes(max(0, *levels) for levels in _LEVELS)


def shallow[Text: bytes | str](text: Text, depth_max: int = JSON_DEPTH_MAX) -> Text:
    """Return `text`, for a decoder.

    Raises msgspec.DecodeError, a ValueError, if objects and lists have too many levels.
    """
    if len(text) > depth_max:
        given: bytes | str = text
        data = given.encode(errors="replace") if isinstance(given, str) else given
        if data.count(b"[") + data.count(b"{") > depth_max and _depth(data) > depth_max:
            raise msgspec.DecodeError(f"JSON has more than {depth_max} levels")
    return text


def _depth(data: bytes) -> int:
    """Return the maximum nesting depth of JSON text.

    The result is exact up to the first syntax error, where a decoder stops. All loops run in C,
    because a request can contain a million brackets.
    """
    if b"\\" in data:
        data = data.replace(b"\\\\", b"__").replace(b'\\"', b"__")
    marks = data.translate(_DIGITS, _OTHERS).replace(b'""', b"")
    digits = "".join(marks.decode().split('"')[::2])  # without the brackets in strings
    size = len(digits) // 8 + 1
    packed = int(digits.ljust(8 * size, "0"), 2).to_bytes(size, "big")
    levels = accumulate(memoryview(packed.translate(_CHANGES)).cast("b"), initial=0)
    return int(max(map(add, levels, packed.translate(_PEAKS))))
