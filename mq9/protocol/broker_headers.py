"""The one list of the headers that only a broker writes. `admit` removes them from each message that it stores for a sender."""

from __future__ import annotations

import re
from typing import Final

# Without `mq9-`, as regular expressions.
NAMES: Final = (
    # Where the message comes from, and what came before it. A sender can ask for a context with the same name.
    "from", "to", "original-id", "copied-from", "republished-by", "dead-letter-[!-9;-~]*", "schedule", "due", "context",
    # An answer that the broker has given at the deadline of a question.
    "default",
    # A task continues after a wait, or is the clean-up of another one.
    "continued", "cleanup",
    # One delivery.
    "attempt", "create-time", "deliveries", "expires-at", "reply", "fence", "rate-limit", "count", "ack-wait", "pull", "reason",
    # An option that must not apply again if the recipient passes the message on.
    "imported",
)  # fmt: skip
# With `Nats-`: what a server adds to the messages of a stream. In other mailboxes, these names have no meaning.
OF_STREAMS: Final = (
    "Stream", "Subject", "Sequence", "Time-Stamp", "Last-Sequence", "Num-Pending", "UpTo-Sequence", "Msg-Size", "Stream-Source",
    "Marker-Reason", "Pin-Id", "Last-Consumer", "Last-Stream", "Consumer-Stalled", "Pending-Messages", "Pending-Bytes",
)  # fmt: skip
# Options of a sender, which the broker checks or replaces. It reads them only without odd spaces, and so must the recipient.
_REPLACED: Final = rb"(?:task|msg-id|priority|files)"

# Some clients ignore any kind of space around the name of a header, or end a line at a single CR or LF.
_SPACE: Final = rb"[^!-~\r\n]"
_ODD_END: Final = rb"%b[ \t]*+%b" % (_REPLACED, _SPACE)
_NAME: Final = rb"(?:%b|%b)" % ("|".join(NAMES).encode(), _ODD_END)
LINES: Final = re.compile(rb"(?i)\r\n(?:%b*+mq9-%b|%b++mq9-%b)%b*+:[^\r\n]*" % (_SPACE, _NAME, _SPACE, _REPLACED, _SPACE))
# Also finds mq9-object, whose lines need the same care. It is fast, because it begins with no letter.
may_have: Final = re.compile(rb"(?i)9-(?:dead-letter-|(?:%b|object|(?<!\r\nmq9-)%b)%b*+:)" % (_NAME, _REPLACED, _SPACE)).search
_STREAM_NAME: Final = rb"(?:%b)%b*+:" % ("|".join(OF_STREAMS).encode(), _SPACE)
STREAM_LINES: Final = re.compile(rb"(?i)\r\n%b*+Nats-%b[^\r\n]*" % (_SPACE, _STREAM_NAME))
may_have_stream_lines: Final = re.compile(rb"(?i)-(?<=Nats-)%b" % _STREAM_NAME).search
