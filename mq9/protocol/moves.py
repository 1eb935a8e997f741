"""How a client and its broker agree that the connection moves to another broker (decision 0132)."""

from __future__ import annotations

from typing import Final

INBOX_SUFFIX: Final = "-move"  # ends the name of the inbox of a client that wants suggestions
SUGGESTION: Final = b"move"  # the last token of the subject in this inbox that gets them; the payload is `host:port`
LEAVE: Final = b"$mq9.AI.CONNECTION.MOVE"  # the client follows: the broker sends its last replies, and closes the connection
