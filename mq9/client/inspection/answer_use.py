"""Converts the answer to a question without a type for the code that gets it. No IO.

A refusal is false unless the source shows that the code handles it as text. The other conversions
are conveniences for what the source shows; no approval depends on them.
docs/design/frameworks.md#approvals has the reasons.
"""

from typing import Any

import msgspec

from mq9.client.tasks.refusals import false_if_refusal, parsed, with_false_consent
from mq9.protocol.consent import CONSENT_FIELDS, consent_in


class AnswerUse(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a function does with an answer; by default, nothing is known. call_sites.py finds it."""

    is_condition: bool = False  # The function only tests whether the answer is true.
    # The function only compares the answer with these, and one of them is a yes or a no.
    words: tuple[str, ...] = ()
    is_object: bool = False  # The function only reads fields.
    flags: tuple[str, ...] = ()  # The fields that the function only tests.
    is_inspected: bool = False  # The function looks at more than the truth of the answer.
    # The function tests the answer and shows it, so this can be an approval or an optional text.
    is_shown: bool = False
    # It recognizes a refusal itself, or wants any text: its tests only look for an answer.
    is_text: bool = False
    # After a test for a missing answer, it recognizes the refusals that begin with one of these.
    text_prefixes: tuple[str, ...] = ()

    def reads_text(self, answer: Any) -> bool:
        """Whether the function decides by the text of this answer, and not by its truth."""
        return isinstance(answer, str) and answer.lower().startswith(self.text_prefixes)

    def fit(self, answer: Any) -> Any:
        """Return the answer in the form that the function understands.

        Raises ValueError without one.
        """
        if self.is_condition:
            return required_consent(answer)
        if self.words:
            return self._as_word(answer)
        if self.is_object:
            return self._as_object(answer)
        return self.false_if_no(answer)

    def false_if_no(self, value: Any) -> Any:
        """Return a false value if the answer means no, and the function can take such a value.

        This is for an answer that cannot be refused, such as a choice, a default or a stored
        answer.
        """
        if self.is_condition or self.is_shown:
            return False if consent_in(parsed(value)) is False else value
        if self.is_text or self.words or self.reads_text(value):
            return value
        return false_if_refusal(value)

    def _as_word(self, answer: Any) -> Any:
        if answer in self.words:
            return answer
        meanings = {consent_in(word): word for word in self.words}
        is_other_text = isinstance(answer, str) and consent_in(parsed(answer)) is None
        # Then the function takes any other text for a yes.
        only_knows_no = meanings.keys() == {False}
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
        flags = {name: required_consent(fields[name]) for name in self.flags if fields.get(name)}
        return {**with_false_consent(fields), **flags}


def required_consent(answer: Any) -> bool:
    """Whether the answer means yes. Raises ValueError if it means neither yes nor no."""
    consent = consent_in(parsed(answer))
    if consent is None:
        raise ValueError("the answer must be yes or no")
    return consent
