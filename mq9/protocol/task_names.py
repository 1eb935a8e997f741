"""What can stand for the id of a task: its msg_id, and a digest."""

import hashlib
from typing import Final
from urllib.parse import quote

_DIGEST_BYTES: Final = 8


def quote_msg_id(msg_id: str) -> str:
    """Escape a msg_id so that it is one token of a subject. A task id stays unchanged."""
    return quote(msg_id.strip(), safe="", errors="replace").replace(".", "%2E").replace("~", "%7E")


def task_digest(task_id: bytes) -> bytes:
    """Return the name of a task in the audit log. Unlike the id, it permits nothing."""
    return hashlib.sha256(task_id).digest()[:_DIGEST_BYTES]
