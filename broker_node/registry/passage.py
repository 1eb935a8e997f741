"""What the index of a session knows about one passage. This module does not import numpy."""

from typing import NamedTuple


class Passage(NamedTuple):
    """A part of the text of a message. The text itself is only in the store."""

    msg_id: int
    tier: int
    expires_ms: int  # 0: never
    start: int  # this field and the next: bytes in the text of the message
    end: int
    text_bytes: int  # in a context
    overhead_bytes: int  # of an excerpt of the message
    is_by_agent: bool
    digest: int  # equal for duplicates: the same text in the same role
    word_count: int
