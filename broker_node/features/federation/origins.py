"""What `admit` does with the messages that go to another cluster, or come from one.

Each `Origin` lists the options that such a message may have, and the errors for the others. It also
says whether `admit` checks a grant, and how it applies the content policy.
"""

from dataclasses import replace
from functools import partial
from typing import Final

from broker_node.core import Origin, Refusal, invalid_header
from mq9.errors import error
from mq9.protocol.options import SendOptions

_NO_FILE: Final = (
    "a file (mq9-object) can go to another cluster only with its own `send` or `submit`"
)
_REFUSALS: Final[dict[str, Refusal]] = {
    "context": invalid_header("mq9-context", "between clusters, only a SEND to the peer has one"),
    "file": partial(error, "INVALID_REQUEST", reason=_NO_FILE),
    "archive": invalid_header(
        "mq9-storage", "`archive` is not possible for a mailbox in another cluster"
    ),
}
_IN_BATCH: Final = ("session", "delay", "memory")  # the options of a message in the outbox
_TASKS: Final = ("new task", "open task", "task group", "alternatives", "signal")


def _without_tasks(reason: str) -> dict[str, Refusal]:
    """Return the refusals of an origin that permits no option of tasks."""
    return _REFUSALS | dict.fromkeys(_TASKS, invalid_header("mq9-task", reason))


TO_PEER: Final = Origin(
    name="a message for another cluster",
    permits=_IN_BATCH + _TASKS,
    grant=None,
    policy="request",
    refusals=_REFUSALS,
)
# Files are uploaded to the other cluster first, so a message only names them.
SEND_TO_PEER: Final = replace(
    TO_PEER, permits=(*_IN_BATCH, *_TASKS, "file", "files", "context"), is_request=True
)
SUBTASK_TO_PEER: Final = replace(TO_PEER, permits=("new task", "session", "delay", "file", "files"))
GUEST: Final = replace(SUBTASK_TO_PEER, name="a subtask of a peer", is_clean=True, can_review=False)
# A signal, an answer, a corrected input, or a part of a file.
CONTENT_TO_PEER: Final = Origin(
    name="a request for another cluster",
    permits=None,
    grant=None,
    policy="request",
    is_clean=True,
    can_review=False,
)
ENTRY_OF_PEER: Final = replace(CONTENT_TO_PEER, name="a conversation entry of a peer")
# An item of `sends`.
SENDS_TO_PEER: Final = replace(
    TO_PEER,
    permits=_IN_BATCH,
    refusals=_without_tasks("`sends` cannot open a task in another cluster: use a SEND"),
)
# `arriving_header` has cleaned the headers. The sender has made the copy for a session, but the
# peer needs the grant for it, because the receiver will send its answers there.
BATCH: Final = Origin(
    name="a batch",
    permits=_IN_BATCH,
    grant="send",
    policy="request",
    is_clean=True,
    refusals=_without_tasks("not possible in a batch"),
)
# The copy of a message for its session.
COPY_IN_BATCH: Final = replace(BATCH, keeps=("tier", "tags", "storage", "task"))
# A dead letter for `refused.PEER`. It was admitted for the mailbox of the peer.
REFUSED: Final = Origin(
    name="a refused message", permits=None, grant=None, policy=None, is_clean=True
)


def needs_call(options: SendOptions) -> bool:
    """Whether a SEND goes to the peer at once, instead of waiting in the outbox."""
    return bool(options.task or options.reference or options.context_bytes)
