"""The one list of the headers that only a broker writes.

`admit` removes them from each message that it stores for a sender.

Programs pass some other headers of the broker on, so a sender can write those. The broker replaces
them where it writes its own.
"""

import re
from typing import Final

# Without `mq9-`, as regular expressions.
NAMES: Final = (
    # Where the message comes from, and what came before it. A sender can ask for a context with the
    # same name.
    "from",
    "to",
    "original-id",
    "copied-from",
    "republished-by",
    "dead-letter-[!-9;-~]*",
    "scheduled",
    "context",
    # A task continues after a wait, or is the clean-up of another one.
    "continued",
    "cleanup",
    # A retry starts a sealed task that has stored no work.
    "restarted",
    # Who gets a dead letter that has returned.
    "returned",
    # Who has answered a question.
    "answered",
    # An entry in the conversation of an agent.
    "history",
    # One delivery.
    "attempt",
    "create-time",
    "deliveries",
    "expires-at",
    "reply",
    "fence",
    "rate-limit",
    "count",
    "ack-wait",
    "pull",
    "reason",
    # An option that must not apply again if the recipient passes the message on.
    "imported",
)
# In the messages of tasks too: an answer that the broker has given at the deadline of a question.
OF_TASKS: Final = ("default",)
# With `Nats-`: clients of a stream take these for orders of the server. In other mailboxes, these
# names have no meaning.
OF_STREAMS: Final = (
    "Marker-Reason",
    "Pin-Id",
    "Last-Consumer",
    "Last-Stream",
    "Consumer-Stalled",
    "Pending-Messages",
    "Pending-Bytes",
)
# A sender can write the next ones. The broker has written those of a schedule if the message has
# mq9-scheduled.
OF_SCHEDULES: Final = ("schedule", "due")
# With `Nats-`. The broker has written them in the reply to a DIRECT.GET, and if the message has
# mq9-republished-by.
OF_PLACES: Final = (
    "Stream",
    "Subject",
    "Sequence",
    "Time-Stamp",
    "Last-Sequence",
    "Num-Pending",
    "UpTo-Sequence",
)
# The same for a message without its payload, and for one with mq9-copied-from.
SIZE, SOURCE = "Msg-Size", "Stream-Source"
# Options of a sender, which the broker checks or replaces. It reads them only without odd spaces,
# and so must the recipient.
_REPLACED: Final = rb"(?:task|msg-id|priority|files)"

# Some clients ignore any kind of space around the name of a header, or end a line at a single CR or
# LF.
_SPACE: Final = rb"[^!-~\r\n]"
_ODD_END: Final = rb"%b[ \t]*+%b" % (_REPLACED, _SPACE)
_NAME: Final = rb"(?:%b|%b)" % ("|".join(NAMES).encode(), _ODD_END)
LINES: Final = re.compile(
    rb"(?i)\r\n(?:%b*+mq9-%b|%b++mq9-%b)%b*+:[^\r\n]*" % (_SPACE, _NAME, _SPACE, _REPLACED, _SPACE)
)
# Also finds mq9-object, whose lines need the same care. It is fast, because it begins with no
# letter. The names that a sender can write count too, because no such line may hide behind a single
# CR or LF.
_OTHERS: Final = "|".join(("object", *OF_TASKS, *OF_SCHEDULES)).encode()
may_have: Final = re.compile(
    rb"(?i)9-(?:dead-letter-|(?:%b|%b|(?<!\r\nmq9-)%b)%b*+:)" % (_NAME, _OTHERS, _REPLACED, _SPACE)
).search
_STREAM_NAMES: Final = "|".join((*OF_STREAMS, *OF_PLACES, SIZE, SOURCE)).encode()
may_have_stream_lines: Final = re.compile(
    rb"(?i)-(?<=Nats-)(?:%b)%b*+:" % (_STREAM_NAMES, _SPACE)
).search


def _lines(prefix: str, *names: str) -> re.Pattern[bytes]:
    """Return the expression that finds the header lines with these names in any spelling."""
    return re.compile(
        rb"(?i)\r\n%b*+%b(?:%b)%b*+:[^\r\n]*"
        % (_SPACE, prefix.encode(), "|".join(names).encode(), _SPACE)
    )


TASK_LINES: Final = _lines("mq9-", *OF_TASKS)
SCHEDULE_LINES: Final = _lines("mq9-", *OF_SCHEDULES, "scheduled")
STREAM_LINES: Final = _lines("Nats-", *OF_STREAMS)
PLACE_LINES: Final = _lines("Nats-", *OF_PLACES)
SIZE_LINES: Final = _lines("Nats-", SIZE)
SOURCE_LINES: Final = _lines("Nats-", SOURCE)


def other_own_lines(*kept: str) -> re.Pattern[bytes]:
    """Finds the lines that begin with `mq9-` in every spelling.

    It skips those with these names in their usual spelling.
    """
    return re.compile(rb"(?i)\r\n%b*mq9-(?!(?:%b):)[^\r\n]*" % (_SPACE, "|".join(kept).encode()))


# Whether a client could take the name of a property in another protocol for that of an mq9 header.
looks_like_own: Final = re.compile(r"(?i)[^!-~]*mq9-").match
looks_like_own_bytes: Final = re.compile(rb"(?i)[^!-~]*mq9-").match
