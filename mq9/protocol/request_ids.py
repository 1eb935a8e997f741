"""The header by which a broker recognises a repeated change (docs/design/replies.md)."""

import re
import secrets
from typing import Final

REQUEST_ID: Final = "mq9-request-id"

# The commands to which a client adds the header. A test compares this list, and that of each other
# client, with the command table of the broker.
COMMANDS_WITH_ID: Final = frozenset((
    "AGENT.EXCLUDE", "AGENT.REGISTER", "AGENT.REPORT", "AGENT.UNREGISTER", "GROUP.REMOVE",
    "MAILBOX.CREATE", "MAILBOX.DELETE", "MAILBOX.PAUSE", "MAILBOX.PURGE", "MAILBOX.REMOVE",
    "MAILBOX.RESUME", "MAILBOX.UPDATE",
    "MSG.CANCEL", "MSG.DELETE", "MSG.MOVE", "SCHEDULE.PAUSE", "SCHEDULE.REMOVE", "SCHEDULE.RUN",
    "SCHEDULE.SET", "TASK.ANSWER", "TASK.BULK", "TASK.CANCEL", "TASK.CORRECT", "TASK.DECIDE",
    "TASK.DELETE", "TASK.MOVE", "TASK.RESUME", "TASK.RETRY", "TASK.SIGNAL", "TASKGROUP.CANCEL",
    "TASKGROUP.CREATE", "WEBHOOK.REMOVE", "WEBHOOK.SET",
))  # fmt: skip
# Tests the subject of a request.
needs_request_id: Final = re.compile(
    rf"\$mq9\.AI\.(?:{'|'.join(map(re.escape, sorted(COMMANDS_WITH_ID)))})\b"
).match


def new_request_id() -> str:
    """Return an id that nobody can guess, because it gives access to the reply."""
    return secrets.token_hex(16)
