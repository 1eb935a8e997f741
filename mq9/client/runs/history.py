"""The digests by which a journal recognizes the input of a call. No I/O.

The journal stores digests, and so equal inputs must give equal bytes in every process. A digest of
a sealed task includes its `secret`, so that the broker cannot guess the input.
docs/design/replay.md#journal has the rules.
"""

import hashlib
import os
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec

from mq9.client.data.files import File
from mq9.client.data.sealing import stored_name
from mq9.client.inspection.step_functions import Argument, is_field_name
from mq9.client.inspection.subclasses import fields_of
from mq9.client.replay.journal import ANSWER, Row
from mq9.client.runs.input_digests import DIGITS, InputDigests
from mq9.common.config.limits import CALL_ARGUMENTS_MAX
from mq9.common.files.exact_json import LongFloat

QUESTION: Final = "question"  # The stored name of a question that the program has not named.
_PLAIN: Final = (str, int, float, list, dict)
_SCALARS: Final = frozenset((str, int, float, LongFloat, bool, bytes, type(None)))
_ARGUMENT_DIGITS: Final = 12  # A collision among the calls of one task is unlikely.
_DEPTH_MAX: Final = 4
_value_of: Final = attrgetter("value")


def unnamed_question(secret: str, question: Any) -> Row:
    """Return the row that stands for a question without a name in a snapshot.

    Equal questions get their answers in order, so the count in its key is always 0.
    """
    return Row(ANSWER, stored_name(secret, QUESTION), f"{digest(secret, input_json([question]))}.0")


def digest(secret: str, json: bytes) -> str:
    """Return the digest of an input. `secret` is empty unless the task is sealed."""
    return hashlib.sha256(secret.encode() + json).hexdigest()[:DIGITS]


class _Part(msgspec.Struct):
    """An argument, or a field at `path` inside it."""

    argument: Argument
    path: str
    value: Any


def argument_digests(
    inputs: InputDigests, arguments: Sequence[Argument], unseen: list[object], encoded: Encoded
) -> dict[str, str]:
    """Return a digest for each argument by its name, and add to `unseen` what has none.

    Small objects and lists count field by field, so that a timestamp in a payload does not hide the
    order number beside it. A digest covers the position of its argument, and not its name.
    """
    secret, digests = inputs.secret, {}
    for part in _split(arguments):
        argument, path, value = part.argument, part.path, part.value
        if encoded.is_opaque(value):
            unseen.append(value)
            continue
        name = argument.name + path
        if secret:  # The broker gets no name from a sealed task.
            name = digest(secret, name.encode(errors="replace"))[:_ARGUMENT_DIGITS]
        prefix = f"{argument.slot}{path}\n".encode(errors="replace")
        digests[name] = inputs.of(encoded.json_of(value), prefix)[:_ARGUMENT_DIGITS]
    return digests


def _split(arguments: Sequence[Argument]) -> list[_Part]:
    """Replace values by their fields, level by level, while the parts stay within the limit."""
    whole = [_Part(each, "", each.value) for each in arguments]
    if len(whole) <= CALL_ARGUMENTS_MAX and are_scalars(map(_value_of, arguments)):
        return whole
    pending = deque(whole)
    if len(pending) > CALL_ARGUMENTS_MAX:
        # The arguments beyond the limit share the last digest.
        rest = [pending.pop() for _ in range(len(pending) - CALL_ARGUMENTS_MAX + 1)]
        pending.append(_Part(rest[-1].argument, "...", [each.value for each in rest]))
    parts: list[_Part] = []
    while pending:
        part = pending.popleft()
        fields = _fields_by_path(part.value, CALL_ARGUMENTS_MAX - len(parts) - len(pending))
        depth = part.path.count(".") + part.path.count("[")
        if fields and depth < _DEPTH_MAX:
            pending += (_Part(part.argument, part.path + key, each) for key, each in fields.items())
        else:
            parts.append(part)
    return parts


def _fields_by_path(value: Any, count_max: int) -> Mapping[str, Any]:
    """Return nothing for a value with more fields, or for a dict whose keys may be data."""
    if type(value) in _SCALARS:
        return {}
    fields = value if isinstance(value, list | tuple | dict) else fields_of(value)
    if len(fields) > count_max:
        return {}
    if not isinstance(fields, dict):
        return {f"[{index}]": each for index, each in enumerate(fields)}
    if not all(map(is_field_name, fields)):
        return {}
    return {f".{name}": fields[name] for name in sorted(fields)}


def shape_of(value: Any, depth: int = 0) -> str:
    """Return the field names of the classes in a value, which other clients compare in a replay."""
    if depth == _DEPTH_MAX:
        return ""
    if isinstance(value, list | tuple):
        return shape_of(value[0], depth + 1) if value else ""
    return "".join(
        f"{name}({shape_of(each, depth + 1)})" for name, each in fields_of(value).items()
    )


def are_scalars(values: Iterable[Any]) -> bool:
    """Whether these values have no fields, and cannot change."""
    return _SCALARS.issuperset(map(type, values))


def _outline(value: Any) -> Any:
    """Return what stands for a value that JSON cannot represent.

    This is not its `repr`, which can contain an address in memory that differs in each run.
    """
    if hasattr(value, "model_dump") and not isinstance(value, type):  # pydantic
        return value.model_dump()
    if isinstance(value, LongFloat):
        return float(value)
    if isinstance(value, File):
        return [value.name, getattr(value.source, "sha256", "")]
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return str.__str__(value) if isinstance(value, str) else type(value).__name__


_encode_input: Final = msgspec.json.Encoder(enc_hook=_outline, order="deterministic").encode


def input_json(values: Iterable[Any]) -> bytes:
    """Return bytes that are equal for equal values, also in another process."""
    return b",".join(map(_json_of, values))


def _json_of(value: Any, stand_in: bytes | None = None) -> bytes:
    try:
        return _encode_input(value)
    except TypeError, ValueError, RecursionError, msgspec.MsgspecError:
        # An example is a dict whose keys have no order.
        return type(value).__name__.encode() if stand_in is None else stand_in


class Encoded:
    """Encodes each argument of one call once, for all digests that cover it."""

    def __init__(self) -> None:
        # By id. Each entry holds its value, so that no other object gets that id.
        self._known: dict[int, tuple[Any, bytes]] = {}

    def input_of(self, positional: Iterable[Any], keywords: Mapping[str, Any]) -> bytes:
        """Return the same as `input_json([*positional, *sorted(keywords.items())])`."""
        parts = list(map(self.json_of, positional))
        for name in sorted(keywords):
            json = self._json_or_empty(keywords[name])
            parts.append(b"[%b,%b]" % (_json_of(name), json) if json else b"tuple")
        return b",".join(parts)

    def json_of(self, value: Any) -> bytes:
        """Return the same as `input_json([value])`."""
        return self._json_or_empty(value) or type(value).__name__.encode()

    def is_opaque(self, value: Any) -> bool:
        """Whether the input has only the class of this value, and no content."""
        if isinstance(value, _PLAIN):
            return False
        return self.json_of(value) == _json_of(type(value).__name__)

    def _json_or_empty(self, value: Any) -> bytes:
        known = self._known.get(id(value))
        if known is None:
            known = self._known[id(value)] = value, _json_of(value, b"")
        return known[1]
