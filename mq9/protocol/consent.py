"""The words with which people say yes and no, and which questions are approvals."""

import json
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

_YES: Final = ("yes", "y", "true", "approve", "approved", "accept", "accepted", "allow")
_NO: Final = (
    "no",
    "n",
    "false",
    "deny",
    "denied",
    "reject",
    "rejected",
    "refuse",
    "refused",
    "decline",
    "declined",
)
_WORDS: Final = dict.fromkeys(_YES, True) | dict.fromkeys(_NO, False)
# Keywords of JSON Schema whose value is no schema itself.
_SCHEMAS_BY_NAME: Final = ("properties", "patternProperties", "$defs", "definitions")
_SAMPLE_VALUES: Final = ("default", "examples")
CONSENT_FIELDS: Final = ("approved", "approve")  # of an answer that is an object
# An answer has this header if its client has looked the question up, and nobody has read it.
UNSEEN_HEADER: Final = "mq9-unseen"


class QuestionForm(NamedTuple):
    """What a question says about its answer."""

    type: str = ""
    choices: Sequence[object] = ()
    schema: object = None  # A sealed question has only this field and the next.
    approvers: Sequence[str] = ()


def is_approval(question: object, form: QuestionForm, answer: object = None) -> bool:
    """Whether an answer to this question decides if something may be done.

    Every choice counts, because no list of words knows that "refund" or "ja" permits something.

    A question that declares no text can be a condition, as in `if await task.ask("Refund?")`. So
    the words that a worker turns into True count too.
    """
    schema = form.schema if isinstance(form.schema, dict) else {}
    if form.approvers or form.choices or form.type == "boolean":
        return True
    if _has_a_choice(schema) or _reviews_a_tool_call(question):
        return True
    return (form.type or schema.get("type")) != "string" and consent_in(_parsed(answer)) is True


def _has_a_choice(schema: object) -> bool:
    """Whether a JSON Schema has a boolean or a list of choices, at any depth."""
    waiting = [schema]
    while waiting:
        match waiting.pop():
            case {"type": "boolean"} | {"enum": list()} | {"const": _}:
                return True
            case {"type": list(types)} if "boolean" in types:
                return True
            case dict(keywords):
                for name, part in keywords.items():
                    if name in _SCHEMAS_BY_NAME and isinstance(part, dict):
                        waiting += part.values()
                    elif name not in _SAMPLE_VALUES:
                        waiting.append(part)
            case list(parts):
                waiting += parts
    return False


def _reviews_a_tool_call(question: object) -> bool:
    """Whether the question has one of the forms with which agent frameworks ask before a call."""
    match question:
        case {"approve": str(), "arguments": _} | {"type": "tool_approval"}:
            return True
        case {"action_requests": list()}:
            return True
    return False


def _parsed(answer: object) -> object:
    """Return the JSON in a text, as a worker reads it, or else the answer itself."""
    if isinstance(answer, str):
        with suppress(ValueError, RecursionError):
            return json.loads(answer.removeprefix("\ufeff"))
    return answer


def consent_in(answer: object) -> bool | None:
    """Return True for a clear yes, False for a clear no, and None for any other answer."""
    if isinstance(answer, dict):
        meanings = {_meaning_of(answer[name]) for name in CONSENT_FIELDS if name in answer}
        return meanings.pop() if len(meanings) == 1 else None
    return _meaning_of(answer)


def _meaning_of(word: object) -> bool | None:
    if isinstance(word, str):
        return _WORDS.get(word.removeprefix("\ufeff").strip().rstrip(".!").lower())
    return word if isinstance(word, bool) else None
