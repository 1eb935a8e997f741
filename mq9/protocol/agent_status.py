"""The status of an agent in words, which the command line and the tools for models share."""

from typing import Any


def status_text(agent: dict[str, Any]) -> str:
    """Return the status of an entry of DISCOVER, with its successor and its pause."""
    parts = [agent.get("exclusion") or agent.get("status") or "-"]
    if agent.get("exclusion") and agent.get("successor"):
        parts.append(f"replaced by {agent['successor']}")
    if agent.get("delivery_pause"):
        parts.append("paused")
    if agent.get("pause_unknown"):
        parts.append("pause unknown")
    return ", ".join(parts)
