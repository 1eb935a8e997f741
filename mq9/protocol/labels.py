"""The labels of live output: the types of parts, and how a step stores a labelled part.

See docs/design/tasks.md#live-output.
"""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby
from typing import Final

import msgspec

from mq9.errors import error

TEXT: Final = "text"
REASONING: Final = "reasoning"
PART_TYPES: Final = (TEXT, REASONING, "tool_call", "tool_result", "custom")
LABEL_CHARS_MAX: Final = 256  # of a source, and of an id
# a text of this length is below the limit of a part, also as sealed JSON
PART_CHARS_MAX: Final = 4000


class Labelled(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A part inside a worker, and in the row of its step."""

    type: str = msgspec.field(name="$part")
    value: msgspec.Raw
    source: str = ""
    id: str = ""

    def for_request(self) -> tuple[bytes, bytes]:
        """The elements of `parts` and of `labels` in TASK.EMIT."""
        origin = {name: text for name, text in (("source", self.source), ("id", self.id)) if text}
        if self.type == TEXT:
            return bytes(self.value), msgspec.json.encode(origin)
        return b'""', msgspec.json.encode({"type": self.type, **origin, "value": self.value})


_decoder: Final = msgspec.json.Decoder(Labelled)


def check_label(part_type: str, source: object, part_id: object) -> None:
    """Raise INVALID_REQUEST unless the type, source and id of a part are valid."""
    if part_type not in PART_TYPES:
        raise error(
            "INVALID_REQUEST",
            reason=f"the type of a part is one of {', '.join(PART_TYPES)}; it is {part_type!r:.60}",
        )
    if not all(
        isinstance(each, str) and len(each) <= LABEL_CHARS_MAX for each in (source, part_id)
    ):
        raise error(
            "INVALID_REQUEST",
            reason=f"`source` and `id` of a part are texts of up to {LABEL_CHARS_MAX} characters",
        )


def with_label(json: bytes, part_type: str, source: str, part_id: str) -> bytes:
    """The JSON of a part for `RunOutput`.

    A value that only looks like a labelled part stays a value.
    """
    if (part_type, source, part_id) == (TEXT, "", "") and labelled(json) is None:
        return json
    check_label(part_type, source, part_id)
    if part_type == REASONING and not json.startswith(b'"'):
        raise error("INVALID_REQUEST", reason="a part of the type reasoning must be a text")
    return msgspec.json.encode(Labelled(part_type, msgspec.Raw(json), source, part_id))


def labelled(json: bytes) -> Labelled | None:
    """The inverse of `with_label`; None for a part without a label."""
    if json.startswith(b'{"$part":'):
        with suppress(msgspec.ValidationError):
            return _decoder.decode(json)
    return None


def source_path(*names: str) -> str:
    """The source of an agent inside others. A long path loses its beginning."""
    return "/".join(filter(None, names))[-LABEL_CHARS_MAX:]


def pieces(text: str) -> list[str]:
    """Texts that each fit into a part."""
    return [text[start : start + PART_CHARS_MAX] for start in range(0, len(text), PART_CHARS_MAX)]


def joined_tokens(parts: Iterable[bytes]) -> Iterator[bytes]:
    """The same output in fewer parts, because a label is much longer than a token."""
    for label, same in groupby(parts, _label_of_token):
        if label is None:
            yield from same
        else:
            text = "".join(msgspec.json.decode(each)["value"] for each in same)
            yield from (with_label(msgspec.json.encode(each), *label) for each in pieces(text))


def _label_of_token(json: bytes) -> tuple[str, str, str] | None:
    part = labelled(json)
    if part is None or part.type not in (TEXT, REASONING) or not bytes(part.value).startswith(b'"'):
        return None
    return part.type, part.source, part.id
