"""Where in a payload a match is, for an operator who tries a rule.

The broker only counts matches.
"""

import json
from collections.abc import Callable, Iterator
from typing import Final, NamedTuple

from broker_node.policy.detectors import Detector, Match
from mq9.policy.texts import as_text, as_utf8, attachments_of, readings_of

_CONTEXT_BYTES: Final = 24  # on each side of a match in an excerpt
_SEARCHED_CHARS: Final = 40  # of the beginning of a sentence, to find it again
_ESCAPED_TO_SPACE: Final = bytes.maketrans(b"/+\r\n", b"    ")


class Location(NamedTuple):
    """The position of a match. Lines and columns count from 1, and columns count characters."""

    kind: str
    line: int
    column: int
    excerpt: str
    remark: str = ""  # why the match is not visible at this position


def locate_matches(detector: Detector, payload: bytes) -> list[Location]:
    """The matches of the kinds in text."""

    def in_text(text: bytes) -> Iterator[Location]:
        for kind, (reading, matches) in detector.best_matches(readings_of(text)).items():
            for match in matches:
                yield _of_match(kind, text, reading, match)

    return _with_attachments(payload, in_text) if detector else []


def locate_sentence(topic: str, sentence: str, payload: bytes) -> Location:
    """The first occurrence of a sentence that the model has read."""
    start = sentence[:_SEARCHED_CHARS]
    # The sentence has single spaces and no escapes, unlike the payload.
    for spelling in (start, json.dumps(start)[1:-1], start.partition(" ")[0]):

        def in_text(text: bytes, wanted: bytes = spelling.encode()) -> Iterator[Location]:
            if (offset := text.find(wanted)) >= 0:
                yield Location(topic, *_position(text, offset), sentence)

        if found := _with_attachments(payload, in_text):
            return found[0]
    return Location(topic, 1, 1, sentence, "somewhere in the decoded text")


def _with_attachments(
    payload: bytes, locate: Callable[[bytes], Iterator[Location]]
) -> list[Location]:
    """Locate matches in a payload and its attachments.

    A match in an attachment gets the position of the attachment's base64 text.
    """
    text = as_utf8(payload)
    locations = list(locate(text))
    for attachment in attachments_of(payload):
        for inner in locate(as_text(attachment.data)):
            line, column = _position(text, _offset_of_base64(text, attachment.encoded))
            remark = f"in an attachment, line {inner.line}"
            locations.append(inner._replace(line=line, column=column, remark=remark))
    return locations


def _offset_of_base64(text: bytes, encoded: bytes) -> int:
    offset = text.find(encoded)
    if offset < 0:  # the text has escapes for `/`, `+` or line breaks
        offset = text.find(encoded.translate(_ESCAPED_TO_SPACE).partition(b" ")[0])
    return max(offset, 0)


def _of_match(kind: str, text: bytes, reading: bytes, match: Match) -> Location:
    """Return the location of a match that was found in `reading`, the decoded `text`."""
    around = reading[max(match.start - _CONTEXT_BYTES, 0) : match.end + _CONTEXT_BYTES]
    excerpt = " ".join(around.decode(errors="ignore").split())
    if reading == text:
        return Location(kind, *_position(text, match.start), excerpt)

    matched = reading[match.start : match.end]
    if text.count(matched) != reading.count(matched):
        return Location(kind, *_position(reading, match.start), excerpt, "of the decoded text")
    # Decoding has only moved the match, so the same occurrence in the text is its origin.
    before = matched.join(text.split(matched)[: reading.count(matched, 0, match.start) + 1])
    return Location(kind, *_position(text, len(before)), excerpt)


def _position(text: bytes, offset: int) -> tuple[int, int]:
    """Return the line and the column of a byte offset, both counted from 1."""
    lines = (text[:offset] + b"x").splitlines()
    return len(lines), len(lines[-1].decode(errors="replace"))
