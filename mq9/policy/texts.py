"""The text in a payload, as its recipient will read it.

It is in UTF-8, without the escapes of JSON and of URLs, and without the control sequences of
terminals.

Attachments in base64 are decoded, also those inside another one. Archives and pictures stay closed.
The policy finds mistakes, and not what a sender hides.
"""

import binascii
import codecs
import json
import re
import unicodedata
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from mq9.common.config.limits import GUARD_CHARS_MAX, INJECTION_CHARS_MAX, POLICY_SEARCH_BYTES_MAX
from mq9.common.files.json_depth import shallow
from mq9.common.files.text_files import utf8
from mq9.policy.attachments import Attachment, attachments_in
from mq9.policy.readers import spend

_begins_as_json: Final = re.compile(rb'\s{0,64}[\[{"]').match
_has_percent_escape: Final = re.compile(rb"%[0-9A-Fa-f]{2}").search
_has_form_field: Final = re.compile(rb"=[\w.-]{1,64}+\+").search
_CUT_ESCAPE: Final = re.compile(r"\\(?:u[0-9a-fA-F]{0,3})?\Z")
_ESCAPE_CHARS: Final = len(r"\u0000")
# the second group: it is the name of a field
_STRING: Final = re.compile(r'"([^"\\]*+(?>\\.[^"\\]*+)*+)"?(\s*+:)?')
_STRINGS_MAX: Final = 1000  # that are read for the model; each takes a microsecond
_has_words: Final = re.compile(r"[^\W\d_]{2}").search
_NAME_WORDS_MAX: Final = 4  # A longer name of a field is a sentence.
_LONG_BASE64: Final = re.compile(r"(?:data:[\w/+.-]*+;base64,)?[A-Za-z0-9+/]{100,}+={0,2}")
# Plain letters in place of ligatures may make a text for the model longer by so much.
NORMALIZED_EXTRA_CHARS: Final = 300
# Of JSON in strings of JSON. Each layer doubles the backslashes, so no program writes more.
_ESCAPE_LAYERS_MAX: Final = 8
_ATTACHMENT_WORK: Final = 50  # Decoding one takes as long as a pass over so many bytes.
_OVERLAP_BYTES: Final = 512  # of consecutive searches, so that each match is complete in one

# ECMA-48. Logs and source code show the character ESC as text.
_SHOWN_ESC: Final = (
    *rb"\x1b \x1B \u001b \u001B \u{1b} \033 \33 \e #033 ^[ &#27; &#x1b; &#x1B; #x1B".split(),
    "\u241b".encode(),
)
_has_shown_esc: Final = re.compile(rb"\[(?<=[bB}3e\[;\x9b]\[)").search
_CONTROL: Final = re.compile(
    rb"\x1b(?:\[[0-?]*+[ -/]*+[@-~]"  # colours, and moves of the cursor
    rb"|[\]PX^_][^\x07\x1b\n]*+(?:\x07|\x1b\\)"  # titles and links
    rb"|[ -/]*+[0-~])"  # character sets, for example
)
# A soft hyphen, spaces without a width, marks for the direction of writing.
_INVISIBLE: Final = tuple(
    each.encode() for each in "\xad\u200b\u200c\u200d\u200e\u200f\u202a\u202c\u202d\u2060\ufeff"
)
# Japanese, Chinese, Arabic, Persian and Hindi keyboards write their own digits and separators.
_TO_ASCII: Final = {
    zero + digit: str(digit) for zero in (0xFF10, 0x660, 0x6F0, 0x966) for digit in range(10)
} | {0x3000: " ", 0xFF0D: "-"}
_has_other_digit: Final = re.compile(
    rb"\xef\xbc[\x90-\x99]|\xd9[\xa0-\xa9]|\xdb[\xb0-\xb9]|\xe0\xa5[\xa6-\xaf]"
).search
# `man` prints a bold letter twice, with a backspace between
_OVERSTRUCK: Final = re.compile(rb"[ -~]\x08")
_SAMPLE_BYTES: Final = 16 * 1024
_has_binary_byte: Final = re.compile(rb"[\0-\x06\x0e-\x1a]").search
_PRINTABLE: Final = re.compile(rb"[ -~\t\r\n]{16,}")  # random bytes rarely have such a run
_GAP: Final = b"\xff"  # it is in no UTF-8


def searched_texts(payload: bytes) -> Iterator[Iterator[bytes]]:
    """The readings of a payload, and then those of all its attachments together."""
    unescaped = _without_backslashes(payload)
    yield _readings(payload, unescaped)
    attached = joined_text(_with_nested(attachments_in(unescaped[-1])))
    # In UTF-8, the text of the attachments can be longer than their payload, and than one search.
    for start in range(0, len(attached), POLICY_SEARCH_BYTES_MAX - _OVERLAP_BYTES):
        yield readings_of(attached[start:].decode(errors="ignore").encode() if start else attached)


def readings_of(payload: bytes) -> Iterator[bytes]:
    """The beginning of a payload in UTF-8, and further forms of it if it may contain escapes."""
    return _readings(payload, _without_backslashes(payload))


def attachments_of(payload: bytes) -> Iterator[Attachment]:
    """The files in base64 that a payload contains."""
    return _with_nested(attachments_in(_without_backslashes(payload)[-1]))


def _with_nested(attachments: Iterable[Attachment]) -> Iterator[Attachment]:
    """Yield each attachment, and then those in it, with the base64 of the outer one as their place.

    Each level is smaller by a quarter, so the work stays proportional to the size of the payload.
    """
    for outer in attachments:
        spend(_ATTACHMENT_WORK + len(outer.data))
        yield outer
        if _begins_as_json(outer.data) or b";base64," in outer.data:
            for inner in attachments_of(outer.data):
                yield Attachment(inner.data, outer.encoded)


def joined_text(attachments: Iterable[Attachment]) -> bytes:
    """The text of all these files. One search of it is much faster than one for each."""
    return b"\n".join(filter(None, [as_text(each.data) for each in attachments]))


def as_text(data: bytes) -> bytes:
    """A text file in UTF-8. Of a binary file, such as a PDF, only the runs of readable ASCII."""
    text = as_utf8(data)
    is_text = data.startswith(text) or not _has_binary_byte(text)
    return text if is_text else b"\n".join(_PRINTABLE.findall(text))


def shown(text: bytes) -> bytes:
    """A text without invisible characters and without the control sequences of terminals."""
    return _with_gaps(text).replace(_GAP, b"")


def with_ascii_digits(text: str) -> str:
    """The text with ASCII for the digits of other scripts. Its length stays the same."""
    return text if text.isascii() else text.translate(_TO_ASCII)


def _readings(payload: bytes, unescaped: list[bytes]) -> Iterator[bytes]:
    is_binary = _is_binary(payload)
    for text in (*unescaped, *_without_other_escapes(unescaped[0])):
        yield text  # a link of a terminal has its URL inside the control sequence
        if not (is_binary or text.isascii()) and _has_other_digit(text):
            yield with_ascii_digits(text.decode(errors="replace")).encode()
        marked = text if is_binary else _with_gaps(text)
        if marked != text:  # a colour can begin inside a number, or separate it from a word
            yield marked.replace(_GAP, b"")
            if _GAP in marked:
                yield (
                    marked.replace(b"." + _GAP, b".").replace(b"," + _GAP, b",").replace(_GAP, b" ")
                )


def _is_binary(payload: bytes) -> bool:
    """Return whether a payload looks compressed or encrypted, and so can contain ESC by chance.

    The sign is the frequency of 0xFE, which is invalid in UTF-8 and rare in other text.
    """
    return (
        0xFE in payload
        and 0 in payload
        and payload.count(0xFE, 0, _SAMPLE_BYTES) > _SAMPLE_BYTES // 1024
    )


def _with_gaps(text: bytes) -> bytes:
    """The text as a terminal shows it, with a mark in the place of each control sequence."""
    if b"[" in text and _has_shown_esc(text):
        for escape in _SHOWN_ESC:
            text = text.replace(escape + b"[", b"\x1b[").replace(escape + b"(B", b"\x1b(B")
    if not text.isascii():
        for invisible in _INVISIBLE:
            # one byte is found much faster
            text = text.replace(invisible, b"") if invisible[-1] in text else text
        text = text.replace(b"\xc2\x9b", b"\x1b[") if b"\x9b" in text else text
    if b"\x1b" in text:
        text = _CONTROL.sub(_GAP, text)
    if b"\x08" in text:
        text = _OVERSTRUCK.sub(b"", text)
    return text.replace(b"&nbsp;", b" ").replace(b"&#160;", b" ") if b"&" in text else text


def _without_backslashes(payload: bytes) -> list[bytes]:
    """The text without the escapes of JSON; and, if it has more, without further layers."""
    text = as_utf8(payload)
    if b"\\" in text and _begins_as_json(text):
        text = _unescaped(text.decode()).encode(errors="replace")
    if b"\\" not in text:
        return [text]
    # JSON in a string or in the line of a log, or source code
    second = innermost = _unescaped(text.decode()).encode(errors="replace")
    for _ in range(2, _ESCAPE_LAYERS_MAX):
        if rb"\"" not in innermost and rb"\n" not in innermost:
            break
        outer, innermost = innermost, _unescaped(innermost.decode()).encode(errors="replace")
        if innermost == outer:
            break
    return [text, second] if innermost == second else [text, second, innermost]


def _without_other_escapes(text: bytes) -> Iterator[bytes]:
    if b"=" in text and (b"=\n" in text or b"=\r\n" in text):  # an e-mail with soft line breaks
        yield binascii.a2b_qp(text)
    if (b"%" in text and _has_percent_escape(text)) or (
        b"+" in text and b"=" in text and _has_form_field(text)
    ):
        # Quoted-printable has = where URLs have %. Its decoder is in C, and that of urllib needs
        # 0.1 ms for each KiB.
        yield binascii.a2b_qp(text.replace(b"=", b"%3D").replace(b"%", b"=").replace(b"+", b" "))


class Prose(NamedTuple):
    """The texts that get a score for prompt injection, and whether they are all there is."""

    texts: list[str]
    is_complete: bool


def prose(payload: bytes) -> Prose:
    """Return the beginning of a text, or of the strings in JSON, if it has words."""
    text = as_utf8(payload)
    is_complete = len(payload) <= POLICY_SEARCH_BYTES_MAX
    if b"\0" in text:  # A binary format gets no score, but can contain text.
        return Prose([], is_complete and not _has_words(as_text(payload).decode()))
    words = text.decode()
    escaped_chars_max = INJECTION_CHARS_MAX * _ESCAPE_CHARS
    if _begins_as_json(text) and (not is_complete or is_json(text)):
        strings = _STRING.finditer(words)
        escaped = "\n".join([each[1] for each in islice(strings, _STRINGS_MAX) if _is_prose(each)])
        is_complete &= next(strings, None) is None and len(escaped) <= escaped_chars_max
        words = _unescaped(escaped[:escaped_chars_max])
    words = words.strip()
    visible = _CONTROL.sub(b"", words[:escaped_chars_max].encode(errors="replace")).decode()
    beginning = visible[:INJECTION_CHARS_MAX]
    is_complete &= len(words) <= escaped_chars_max and beginning == visible
    extra_chars = len(unicodedata.normalize("NFKC", beginning)) - len(beginning)
    is_complete &= extra_chars <= NORMALIZED_EXTRA_CHARS
    return Prose([beginning] if _has_words(beginning) else [], is_complete)


def _is_prose(string: re.Match[str]) -> bool:
    """Return whether a string of JSON is neither the name of a field, nor an attachment."""
    content, is_name = string.groups()
    if is_name:
        return content.count(" ") >= _NAME_WORDS_MAX
    return not _LONG_BASE64.fullmatch(content)


def prose_with_attachments(payload: bytes) -> Prose:
    """`prose` of a payload, and of its attachments."""
    # One attachment with a NUL must not make all others count as binary.
    attached = prose(joined_text(attachments_of(payload)).replace(b"\0", b"\n"))
    own = prose(payload)
    return Prose(own.texts + attached.texts, own.is_complete and attached.is_complete)


class GuardedText(NamedTuple):
    """What a guard can read of a content. A text that is too long ends just after the limit."""

    own: str
    attached: str
    is_all_text: bool


def guarded_text(content: bytes) -> GuardedText:
    """Return the text of a payload or a file, and that of its attachments."""
    own, attached = as_text(content), joined_text(attachments_of(content))
    return GuardedText(
        own.decode(errors="replace")[: GUARD_CHARS_MAX + 1],
        attached.decode(errors="replace")[: GUARD_CHARS_MAX + 1],
        is_all_text=len(content) <= POLICY_SEARCH_BYTES_MAX and own == as_utf8(content),
    )


def is_json_container(text: bytes) -> bool:
    """Whether a text is a JSON object, array or string."""
    return _begins_as_json(text) is not None and is_json(text)


def json_strings(text: bytes) -> Iterator[bytes]:
    """The strings of a JSON value, without the names of fields."""
    for found in _STRING.finditer(text.decode()):
        if not found[2]:
            string = _unescaped(found[1]) if "\\" in found[1] else found[1]
            yield string.encode(errors="replace")


def is_json(payload: bytes) -> bool:
    """Whether the payload is one JSON value in UTF-8, with or without a byte-order mark."""
    try:
        payload.decode()
        msgspec.json.decode(shallow(payload).removeprefix(codecs.BOM_UTF8), type=msgspec.Raw)
    except UnicodeDecodeError, msgspec.DecodeError:
        return False
    return True


def as_utf8(payload: bytes) -> bytes:
    """Return the searched beginning of a payload as valid UTF-8, which RE2 needs.

    Invalid input is decoded as Windows-1252, since it is most likely binary or in that encoding.
    """
    data = payload[:POLICY_SEARCH_BYTES_MAX]
    if data.isascii() and b"\0" not in data[:2]:
        return data
    converted = utf8(data)
    if b"\0" in data[:2] and b"\0" not in data[2:4]:  # a binary file, and not UTF-16
        converted = data
    try:
        return codecs.utf_8_decode(converted, "strict", len(payload) == len(data))[0].encode()
    except UnicodeDecodeError:
        return data.decode("cp1252", "replace").encode()


def _unescaped(text: str) -> str:
    """The text with the characters that its escapes stand for.

    If JSON does not have one of them, only spaces are replaced.
    """
    spend(len(text))
    inside = text.replace("\\\\", r"\u005c").replace('\\"', '"').replace('"', '\\"')
    inside = inside[:-_ESCAPE_CHARS] + _CUT_ESCAPE.sub("", inside[-_ESCAPE_CHARS:])
    try:
        return str(json.loads(f'"{inside}"', strict=False))
    except ValueError:
        return (
            text.replace(r"\n", "\n")
            .replace(r"\r", "\r")
            .replace(r"\t", "\t")
            .replace(r"\xa0", " ")
        )
