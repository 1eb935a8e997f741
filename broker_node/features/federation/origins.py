"""What `admit` does with the messages that go to another cluster, or come from one."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Final

from broker_node.core import Origin, Refusal, invalid_header
from mq9.errors import error

_NO_FILE: Final = "a file (mq9-object) cannot go to a mailbox or a session in another cluster"
_REFUSALS: Final[dict[str, Refusal]] = {
    "context": invalid_header("mq9-context", "not possible for a mailbox in another cluster"),
    "file": partial(error, "INVALID_REQUEST", reason=_NO_FILE),
    "archive": invalid_header(
        "mq9-storage", "`archive` is not possible for a mailbox in another cluster"
    ),
}
_IN_BATCH: Final = ("session", "delay", "memory")
_TASKS: Final = ("new task", "open task", "task group", "alternatives")


def _without_tasks(reason: str) -> dict[str, Refusal]:
    return _REFUSALS | dict.fromkeys(_TASKS, invalid_header("mq9-task", reason))


TO_PEER: Final = Origin(
    name="a message for another cluster",
    permits=_IN_BATCH + _TASKS,
    grant=None,
    policy="request",
    refusals=_REFUSALS,
)
SENDS_TO_PEER: Final = replace(
    TO_PEER,
    permits=_IN_BATCH,
    refusals=_without_tasks("`sends` cannot open a task in another cluster: use a SEND"),
)
# `arriving_header` has cleaned the headers. The sender has made the copy for a session, but the peer needs the grant for it,
# because the receiver will send its answers there.
BATCH: Final = Origin(
    name="a batch",
    permits=_IN_BATCH,
    grant="send",
    policy="request",
    is_clean=True,
    refusals=_without_tasks("not possible in a batch"),
)
COPY_IN_BATCH: Final = replace(BATCH, keeps=("tier", "tags", "storage", "task"))
# It was admitted for the mailbox of the peer.
REFUSED: Final = Origin(
    name="a refused message", permits=None, grant=None, policy=None, is_clean=True
)
