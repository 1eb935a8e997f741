"""Answers of callers that write everything as text: language models, and clients of A2A."""

from __future__ import annotations

from contextlib import suppress
from typing import Any, Final

import msgspec

from mq9.client.task_records import Question

_BOOLEANS: Final = {"yes": True, "true": True, "no": False, "false": False}


def answer_in(text: str, question: Question | None) -> Any:
    """The value that the text means for this question. If it does not fit, the broker says what it expects."""
    if question is None or text in question.choices or not (question.choices or question.type not in ("", "string")):
        return text
    if question.type == "boolean" or any(isinstance(each, bool) for each in question.choices):
        with suppress(KeyError):
            return _BOOLEANS[text.strip().lower()]
    with suppress(ValueError, RecursionError):
        return msgspec.json.decode(text)
    return text
