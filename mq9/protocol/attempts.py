"""The headers with which a sender limits the attempts to process its message."""

import re
from collections.abc import Mapping
from typing import Final, NamedTuple

from mq9.common.config.limits import ACK_WAIT_MS_MIN, DELAY_S_MAX, MAX_DELIVER_MAX, RETRY_DELAYS_MAX
from mq9.errors import error
from mq9.protocol.duration import header_milliseconds

ATTEMPT_HEADERS: Final = frozenset((b"mq9-attempt-timeout", b"mq9-max-deliver", b"mq9-retry-delay"))
_is_count: Final = re.compile(rb"\d{1,7}").fullmatch


class Attempts(NamedTuple):
    """The limits on the attempts for a message. 0 or an empty tuple means a missing header."""

    timeout_ms: int = 0
    max_deliver: int = 0
    retry_delay_ms: tuple[int, ...] = ()


NO_ATTEMPTS: Final = Attempts()


def parse_attempts(values: Mapping[bytes, bytes]) -> Attempts:
    """Parse the attempt limits from headers with lower-case names. Raises INVALID_HEADER."""
    timeout_ms = header_milliseconds(
        "mq9-attempt-timeout", values.get(b"mq9-attempt-timeout", b""), DELAY_S_MAX
    )
    if 0 < timeout_ms < ACK_WAIT_MS_MIN:
        raise error(
            "INVALID_HEADER",
            name="mq9-attempt-timeout",
            reason=f"less than {ACK_WAIT_MS_MIN / 1000} seconds",
        )
    count = values.get(b"mq9-max-deliver") or b"0"
    if not _is_count(count) or int(count) > MAX_DELIVER_MAX:
        raise error(
            "INVALID_HEADER",
            name="mq9-max-deliver",
            reason=f"not a number from 0 to {MAX_DELIVER_MAX}",
        )
    delays = [
        each for each in map(bytes.strip, values.get(b"mq9-retry-delay", b"").split(b",")) if each
    ]
    if len(delays) > RETRY_DELAYS_MAX:
        raise error(
            "INVALID_HEADER", name="mq9-retry-delay", reason=f"more than {RETRY_DELAYS_MAX} numbers"
        )
    return Attempts(
        timeout_ms,
        int(count),
        tuple(header_milliseconds("mq9-retry-delay", each, DELAY_S_MAX) for each in delays),
    )
