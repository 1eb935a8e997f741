"""The idempotency ids of ACKs with a fencing token.

An ACK ends its lease. So the token alone cannot tell the broker whether a repeated ACK has ended
the lease itself, or another worker has got the messages. With the id of the first attempt, the
reply is a success in the first case, and DELIVERY_LOST in the second one. An ACK keeps its id until
it has a final reply, also if the program repeats the call after a timeout.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from mq9.errors import Mq9Error

UNANSWERED_MAX: Final = 4096  # bounds the memory for calls that the program does not repeat


class AckIds:
    """The ids of the ACKs of one client that have no final reply."""

    def __init__(self, next_id: Callable[[], str]) -> None:
        self._next_id = next_id
        self._unanswered: dict[bytes, str] = {}  # by the body of the request, the oldest first

    @contextmanager
    def headers_for(self, body: bytes) -> Iterator[dict[str, str]]:
        """Yield the headers for the ACK that the block sends. The same body keeps its id."""
        if len(self._unanswered) >= UNANSWERED_MAX and body not in self._unanswered:
            del self._unanswered[next(iter(self._unanswered))]
        try:
            yield {"mq9-msg-id": self._unanswered.setdefault(body, self._next_id())}
        except Mq9Error as failure:
            if not failure.retryable:
                self._unanswered.pop(body, None)
            raise
        self._unanswered.pop(body, None)
