"""Finds the verdict in the reply of a chat model. No IO.

A reply can have thoughts, reasons, a code block, or a list of parts as from Mistral. Only JSON
outside `<think>` counts.
"""

import json
import re
import unicodedata
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec

from mq9.common.files.json_depth import shallow
from mq9.common.net.model_health import ServiceError

FILTERED: Final = "content_filter"  # Azure's code for a prompt, and the end of a filtered reply

_OBJECT_START: Final = re.compile(r'\{\s*"')
_OBJECTS_MAX: Final = 256  # Only the last ones are read, because each can span the whole reply.
_THOUGHTS: Final = re.compile(r"<think>.*?(?:</think>|\Z)", re.DOTALL)
_LAYOUT: Final = re.compile(r"\\[nrt]|[^\w:]")
_DECODER: Final = json.JSONDecoder(strict=False)  # Models put line breaks into their reasons.


class _Part(msgspec.Struct):
    type: str = "text"
    text: Any = ""


class _Message(msgspec.Struct):
    content: str | list[_Part] | None = None  # Mistral's reasoning models reply with parts.
    refusal: str | None = None


class _Choice(msgspec.Struct):
    message: _Message = msgspec.field(default_factory=_Message)
    finish_reason: str | None = None


class _Completion(msgspec.Struct):
    choices: list[_Choice]


class _Candidate(NamedTuple):
    value: object
    source: str  # the JSON of its object


def text_of(reply: bytes) -> str:
    """Return what the model has written. Raises ServiceError or ValueError."""
    choices = msgspec.json.decode(shallow(reply), type=_Completion).choices
    choice = choices[0] if choices else _Choice()
    if choice.message.refusal or choice.finish_reason == FILTERED:
        refusal = ServiceError("the model has refused the request")
        refusal.code = FILTERED
        raise refusal
    content = choice.message.content or ""
    if not isinstance(content, str):
        content = "".join(str(part.text) for part in content if part.type == "text")
    # An object amid unfinished thoughts is only a draft.
    if choice.finish_reason == "length" and not _without_fence(content).startswith("{"):
        raise ServiceError("the reply ends at the model's token limit")
    return content


def verdict_in(text: str, field: str, data: str, objection: str = "") -> object:
    """Return `field` of the last JSON object that has it. Raises ServiceError without one.

    `data` is what the model has read. A verdict that also occurs there can be a quotation, so it
    counts only if it is the whole answer, and no echo of a larger object. The value `objection`
    always counts: otherwise, a sender could cancel it by writing it.
    """
    if "think>" not in data:  # A quoted tag must not hide the model's own words.
        text = _THOUGHTS.sub("", text).rpartition("</think>")[2]
    quotable, answer = _without_layout(data), _without_fence(text)
    for value, source in reversed(list(_candidates(text, field))):
        if objection and word_of(value) == objection:
            return value
        bare = _without_layout(json.dumps({field: value}, ensure_ascii=False))
        written = _without_layout(json.dumps(source, ensure_ascii=False))  # escaped like `data`
        is_echo = written != bare and written in quotable
        if not is_echo and (bare not in quotable or source == answer):
            return value
    raise ServiceError(f"the reply has no JSON object with the field `{field}`")


def word_of(value: object) -> str:
    """Return the usual spelling of an answer such as "Yes" or `true`."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    return str(value).strip().lower()


def _candidates(text: str, field: str) -> Iterator[_Candidate]:
    """Yield the objects with the field, except those inside another such object."""
    covered = 0
    for start in [each.start() for each in _OBJECT_START.finditer(text)][-_OBJECTS_MAX:]:
        if start < covered:
            continue
        try:
            fields, end = _DECODER.raw_decode(text, start)
            source = shallow(text[start:end])
        except ValueError, RecursionError:
            continue  # Prose can have braces too.
        if field in fields:
            covered = end
            yield _Candidate(fields[field], source)


def _without_fence(text: str) -> str:
    return text.strip().strip("`").removeprefix("json").strip()


def _without_layout(text: str) -> str:
    """Keep only words and colons, because a model can change the rest when it quotes."""
    return _LAYOUT.sub("", unicodedata.normalize("NFKC", text).casefold())
