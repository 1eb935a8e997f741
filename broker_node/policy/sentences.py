"""The sentences of a message, which the model compares with the examples of topics.

The vector of a long text hides a single sentence, so the model reads each one separately. It never
gets the names of JSON fields, ids or single words: `"account": "a-17"` is not about banking.
"""

import re
from collections.abc import Iterator
from typing import Final

from mq9.common.config.limits import SENTENCE_CHARS_MAX, TOPIC_SENTENCES_MAX
from mq9.policy.texts import as_text, attachments_of, is_json_container, json_strings, shown

_SENTENCE_END: Final = re.compile(r"""[.!?…]["')]?\s|[。\uff01\uff1f\n\r]""")
# No space follows the last sentence of a text. After a digit, a number can continue.
_ends_sentence: Final = re.compile(r"[^\W\d_][.!?…]{1,3}\Z").search
_LINE: Final = re.compile(r"[^\r\n]+")
# As many whole words as the model reads, or the beginning of a text without spaces.
_PIECE: Final = re.compile(rf"\S.{{0,{SENTENCE_CHARS_MAX - 1}}}(?!\S)|\S{{{SENTENCE_CHARS_MAX}}}")
_has_letter: Final = re.compile(r"[^\W\d_]").search
# Thai, Japanese and Chinese have no spaces between words.
_has_unspaced_words: Final = re.compile(r"[\u0e00-\u0e7f\u3040-\u30ff\u4e00-\u9fff]{3}").search
_JSON_DEPTH_MAX: Final = 4  # of JSON in a string of JSON, such as the arguments of a tool call


def sentences_of(payload: bytes) -> Iterator[str]:
    """The sentences of a payload and of its attachments. A sentence can occur several times."""
    yield from _sentences_in(as_text(payload), _JSON_DEPTH_MAX)
    for attachment in attachments_of(payload):
        yield from _sentences_in(as_text(attachment.data), _JSON_DEPTH_MAX)


def first_sentences(payload: bytes) -> list[str]:
    """The first different sentences: at most one more than the model reads."""
    sentences: dict[str, None] = {}
    for sentence in sentences_of(payload):
        sentences[sentence] = None
        if len(sentences) > TOPIC_SENTENCES_MAX:
            break
    return list(sentences)


def _sentences_in(text: bytes, depth: int) -> Iterator[str]:
    if depth and is_json_container(text):
        for string in json_strings(text):
            yield from _sentences_in(string, depth - 1)
        return
    for line in _LINE.finditer(shown(text).decode(errors="replace")):
        encoded = line[0].encode()
        if depth and is_json_container(encoded):  # JSON Lines
            yield from _sentences_in(encoded, depth)
        else:
            yield from filter(_has_words, _pieces(line[0]))


def _pieces(line: str) -> Iterator[str]:
    """The sentences of a line. A short line also counts as a whole, as an example does."""
    line = " ".join(line.split())
    ends = [found.end() for found in _SENTENCE_END.finditer(line)]
    for start, end in zip([0, *ends], [*ends, len(line)], strict=True):
        yield from _PIECE.findall(line[start:end].strip())
    if ends and len(line) <= SENTENCE_CHARS_MAX:
        yield line


def _has_words(piece: str) -> bool:
    words = [word for word in piece.split() if _has_letter(word)]
    return len(words) >= 2 or _has_unspaced_words(piece) is not None


def unfinished_chars(text: str) -> int:
    """The length of the unfinished sentence that ends a text, at most SENTENCE_CHARS_MAX."""
    tail = text[-SENTENCE_CHARS_MAX:]
    if _ends_sentence(tail):
        return 0
    start = max((found.end() for found in _SENTENCE_END.finditer(tail)), default=0)
    return len(tail[start:].lstrip()) if start else len(tail)
