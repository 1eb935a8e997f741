"""Scores a long question for the judge of routing in parts.

The broker adds the cards of the short list to the request of a caller. Their length must not make a
short request count as unread, which `injection=quarantine` would reject.
"""

from typing import Final

import msgspec

from mq9.common.config.limits import JUDGE_KEYWORD_OPTIONS_MAX
from mq9.policy.texts import Prose, prose_with_attachments
from mq9.protocol.judge import CloseCall

_BEGINNING: Final = b'{"request":'


def scored_prose(payload: bytes) -> Prose:
    """Return the texts of a message that get a score for prompt injection."""
    whole = prose_with_attachments(payload)
    if whole.is_complete or (call := _close_call_in(payload)) is None:
        return whole
    values = (call.request, *call.agents)
    parts = [prose_with_attachments(msgspec.json.encode([each])) for each in values]
    texts = [text for part in parts for text in part.texts]
    return Prose(texts, all(part.is_complete for part in parts))


def _close_call_in(payload: bytes) -> CloseCall | None:
    """Return the question, if the payload has nothing else. Any sender can imitate its form."""
    if not payload.startswith(_BEGINNING):
        return None
    try:
        call = msgspec.json.decode(payload, type=CloseCall)
    except ValueError, RecursionError:
        return None
    is_short_list = len(call.agents) <= JUDGE_KEYWORD_OPTIONS_MAX
    return call if is_short_list and msgspec.json.encode(call) == payload else None
