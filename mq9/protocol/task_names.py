"""A msg_id in place of the id of a task."""

from __future__ import annotations

from urllib.parse import quote


def quote_msg_id(msg_id: str) -> str:
    """The token of a subject for it. The id of a task stays as it is."""
    return quote(msg_id.strip(), safe="", errors="replace").replace(".", "%2E").replace("~", "%7E")
