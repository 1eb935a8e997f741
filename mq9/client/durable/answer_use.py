"""Converts the answer to a question without a type for the code that gets it. No IO. See docs/design/frameworks.md."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import msgspec

from mq9.json_depth import shallow
from mq9.protocol.consent import CONSENT_FIELDS, consent_in


class AnswerUse(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a function does with an answer; by default, nothing is known. call_sites.py finds it."""

    is_condition: bool = False  # it only tests whether the answer is true
    # it only compares the answer with these, and one of them is a yes or a no
    words: tuple[str, ...] = ()
    is_object: bool = False  # it only reads fields
    flags: tuple[str, ...] = ()  # the fields that it only tests
    is_inspected: bool = False  # it looks at more than the truth of the answer
    # it tests the answer and shows it, so this can be an approval or an optional text
    is_shown: bool = False

    def fit(self, answer: Any) -> Any:
        """The answer in the form that the function understands. Raises ValueError if there is none."""
        if self.is_condition:
            return required_consent(answer)
        if self.is_shown:
            return self.false_if_no(answer)
        if self.words:
            return self._as_word(answer)
        return self._as_object(answer) if self.is_object else answer

    def false_if_no(self, value: Any) -> Any:
        """For a value that must not be refused, such as a choice or a default: a no fails the tests of the function."""
        is_tested = self.is_condition or self.is_shown
        return False if is_tested and consent_in(parsed(value)) is False else value

    def _as_word(self, answer: Any) -> Any:
        if answer in self.words:
            return answer
        meanings = {consent_in(word): word for word in self.words}
        is_other_text = isinstance(answer, str) and consent_in(parsed(answer)) is None
        only_knows_no = meanings.keys() == {False}  # so the function takes any other text for a yes
        if is_other_text and not only_knows_no:
            return answer
        consent = required_consent(answer)
        return meanings.get(consent, "yes" if consent else "no")

    def _as_object(self, answer: Any) -> dict[str, Any]:
        fields = parsed(answer)
        if not isinstance(fields, dict):
            fields = {
                name: required_consent(answer) for name in self.flags if name in CONSENT_FIELDS
            }
            if not fields:
                raise ValueError("the answer must be an object")
        return fields | {
            name: required_consent(fields[name]) for name in self.flags if fields.get(name)
        }


def required_consent(answer: Any) -> bool:
    """Raises ValueError."""
    consent = consent_in(parsed(answer))
    if consent is None:
        raise ValueError("the answer must be yes or no")
    return consent


def parsed(answer: Any) -> Any:
    """A form or a chat can send JSON only as text."""
    text = answer.decode(errors="replace") if isinstance(answer, bytes) else answer
    if isinstance(text, str):
        with suppress(ValueError):
            return msgspec.json.decode(shallow(text.removeprefix("\ufeff")))
    return text
