"""The time limit of an attempt. docs/build/tasks.md has the rules.

The broker enforces the limit, and names it in a header of the message. The client counts it from
the arrival of the message:

- workers.py stops the function at the limit, and reports nothing for it.
- functions.py continues without a thread that has not ended at the limit.
- inflight.py fetches only for free workers once it has seen a limit, because time in the buffer
  would count too.
"""

import math
from typing import Final

from mq9.client.data.message import Message
from mq9.client.data.sealing import header
from mq9.client.data.wire import ATTEMPT_TIMEOUT
from mq9.errors import DeliveryLost

RATE_LIMIT: Final = "mq9-rate-limit"
# The broker counts from the delivery, so its limit ends up to this time before that of the client.
EARLIER_S: Final = 1.0


def time_limit_s(message: Message) -> float:
    """Return how long this attempt may take, or infinity if it has no limit."""
    text = header(message.headers, ATTEMPT_TIMEOUT) if message.headers else None
    try:
        limit_s = float(text) if text else math.inf
    except ValueError:  # A message that an earlier release has stored can have any text here.
        return math.inf
    return limit_s if limit_s > 0 else math.inf


def must_not_wait(message: Message) -> bool:
    """Return whether a message must not be buffered, because it has a time or rate limit.

    Waiting would use up a time limit, and buffered messages would start together despite a rate
    limit.
    """
    return time_limit_s(message) < math.inf or header(message.headers, RATE_LIMIT) is not None


def too_long(limit_s: float) -> DeliveryLost:
    """Return the error with which a function is stopped at its time limit."""
    return DeliveryLost("DELIVERY_LOST", f"the attempt took longer than {limit_s:g} s", status=409)
