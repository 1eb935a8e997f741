"""Makes one subject from another, for subject transforms, sources and `republish`.

The source `a.*.>` and the destination `b.{{wildcard(1)}}.>` turn `a.x.y.z` into `b.x.y.z`. Each
token of a destination is parsed once, into a `_Part`. It is a literal, `>` for the rest of the
subject, or a function in braces. A function names a token by the number of its `*` in the source,
from 1. `stars` has the positions of these wildcards.
"""

import random
import re
from collections.abc import Callable
from typing import Final, NamedTuple

from broker_node.protocols.jetstream.streams.subjects import is_literal, is_valid
from mq9.common.config.limits import STREAM_SUBJECT_BYTES_MAX
from mq9.nats.subjects import matches

_CALL: Final = re.compile(rb"\{\{([A-Za-z]{1,20})\(([^()]{0,500})\)\}\}")
_OF_BROKER: Final = (b"$mq9.", b"$JS.", b"$SYS.")
# Each argument in a destination can read the whole subject. So many bytes take about 1 ms.
_READ_BYTES_MAX: Final = 16 * 1024
_RESULT_BYTES_MAX: Final = 2048  # clients accept a control line of 4096 bytes
_NUMBER_MAX: Final = (1 << 31) - 1
# The hash is FNV-1a with 32 bits, so that a subject has the same partition as in nats-server.
_FNV_START: Final = 0x811C9DC5
_FNV_PRIME: Final = 0x01000193


def _slices(token: bytes, first: int, size: int) -> list[bytes]:
    """Cut a token into one piece of `first` bytes, and further pieces of `size` bytes."""
    return [
        token[:first],
        *(token[start : start + size] for start in range(first, len(token), size)),
    ]


# The functions that cut a token. Each gets a size that is between 0 and the token's length.
_CUTS: Final[dict[bytes, Callable[[bytes, int], list[bytes]]]] = {
    b"left": lambda token, size: [token[:size]],
    b"right": lambda token, size: [token[-size:]],
    b"splitfromleft": lambda token, size: [token[:size], token[size:]],
    b"splitfromright": lambda token, size: [token[:-size], token[-size:]],
    b"slicefromleft": lambda token, size: _slices(token, size, size),
    b"slicefromright": lambda token, size: _slices(token, len(token) % size or size, size),
}


class _Part(NamedTuple):
    """One token of a destination."""

    pattern: bytes  # includes its results; `>` if they can have several tokens
    make: Callable[[list[bytes]], bytes]  # gets the tokens of the subject


def _number(text: bytes) -> int:
    if not text.isdigit() or int(text) > _NUMBER_MAX:
        raise ValueError(f'"{text.decode()}" is not a number from 0 to {_NUMBER_MAX}')
    return int(text)


def _position(text: bytes, stars: list[int]) -> int:
    """Where the wildcard with this number is in the source."""
    if not 0 < _number(text) <= len(stars):
        raise ValueError(f"the source has no wildcard {int(text)}")
    return stars[int(text) - 1]


def _partition(tokens: list[bytes], positions: list[int], count: int) -> bytes:
    """Hash the tokens at these positions, or else the whole subject, to a number below `count`."""
    value = _FNV_START
    hashed = b"".join([tokens[each] for each in positions]) if positions else b".".join(tokens)
    for byte in hashed:
        value = ((value ^ byte) * _FNV_PRIME) & 0xFFFFFFFF
    return b"%d" % (value % count)


def _function(token: bytes, stars: list[int]) -> _Part:
    """Parse a token such as `{{partition(4,1)}}`. Raises ValueError."""
    found = _CALL.fullmatch(token.replace(b" ", b""))
    if found is None:
        raise _unknown_function(token)
    name = found[1].lower()
    first, *others = found[2].split(b",")
    if name == b"partition":
        count = _number(first) or 1
        positions = [_position(each, stars) for each in others]
        return _Part(b"*", lambda tokens: _partition(tokens, positions, count))
    if name == b"random" and not others:
        count = _number(first) or 1
        return _Part(b"*", lambda _: b"%d" % random.randrange(count))
    if name == b"wildcard" and not others:
        at = _position(first, stars)
        return _Part(b"*", lambda tokens: tokens[at])
    if name == b"split" and len(others) == 1 and others[0]:
        at = _position(first, stars)
        return _Part(b">", lambda tokens: b".".join(filter(None, tokens[at].split(others[0]))))
    if name in _CUTS and len(others) == 1:
        return _cutting_part(name, _position(first, stars), _number(others[0]))
    raise _unknown_function(token)


def _cutting_part(name: bytes, position: int, size: int) -> _Part:
    cut = _CUTS[name]

    def make(tokens: list[bytes]) -> bytes:
        token = tokens[position]
        return b".".join(cut(token, size)) if 0 < size < len(token) else token

    return _Part(b"*" if name in (b"left", b"right") else b">", make)


def _unknown_function(token: bytes) -> ValueError:
    return ValueError(
        f"{token.decode()} is an unknown function, or has the wrong number of arguments"
    )


def _part(token: bytes, source: list[bytes], stars: list[int]) -> _Part:
    """Parse one token of a destination. `$1` is short for `{{wildcard(1)}}`."""
    if token.startswith(b"{{"):
        return _function(token, stars)
    if token.startswith(b"$") and token[1:].isdigit():
        return _function(b"{{wildcard(%b)}}" % token[1:], stars)
    if token == b"*":
        raise ValueError("write {{wildcard(N)}} instead of * in a destination")
    if token == b">":
        return _Part(token, lambda tokens: b".".join(tokens[len(source) - 1 :]))
    return _Part(token, lambda _: token)


class Transform:
    """A source and a destination. `pattern` includes all results."""

    def __init__(self, source: bytes, destination: bytes) -> None:
        """Parse the source and the destination. Raises ValueError if they are not valid."""
        if max(len(source), len(destination)) > STREAM_SUBJECT_BYTES_MAX or not is_valid(source):
            raise ValueError("invalid source or destination")
        self._source = source
        tokens = source.split(b".")
        wanted = destination.split(b".")
        stars = [position for position, each in enumerate(tokens) if each == b"*"]
        self._parts = [_part(token, tokens, stars) for token in wanted]
        arguments = sum(map(destination.count, (b"$", b"{{", b",")))
        self._subject_bytes_max = _READ_BYTES_MAX // (1 + arguments)
        shape = b".".join(b"*" if token.startswith(b"{{") else token for token in wanted)
        if not is_valid(shape) or destination.startswith(_OF_BROKER):
            raise ValueError("invalid destination")
        if (tokens[-1] == b">") != (wanted[-1] == b">"):
            raise ValueError("both or neither of source and destination must end with >")
        patterns = [part.pattern for part in self._parts]
        if b">" in patterns:
            del patterns[patterns.index(b">") + 1 :]
        self.pattern = b".".join(patterns)

    def apply(self, subject: bytes) -> bytes:
        """Return the new subject.

        It is empty if the source does not match, or if the result would be invalid or a subject of
        the broker.
        """
        if len(subject) > self._subject_bytes_max or not matches(self._source, subject):
            return b""
        tokens = subject.split(b".")
        result = b".".join([part.make(tokens) for part in self._parts])
        # A destination can have a vertical tab, but clients read it as a space.
        if not is_valid(result) or b"\v" in result:
            return b""
        # A piece of a token can be `*`.
        has_new_wildcard = not is_literal(result) and is_literal(subject)
        if has_new_wildcard or len(result) > _RESULT_BYTES_MAX or result.startswith(_OF_BROKER):
            return b""
        return result
