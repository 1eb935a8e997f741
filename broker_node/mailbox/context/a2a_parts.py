"""Finds the content in the JSON of the A2A protocol, whose ids are often longer than its words."""

from typing import Final

# The fields in which a request or a response has a message, a task, or a task's new status.
_ENVELOPES: Final = ("message", "task", "statusUpdate")
_BESIDE_ENVELOPE: Final = frozenset(("configuration", "metadata", "tenant"))


def may_be_a2a(source: bytes) -> bool:
    """Return False if `a2a_parts` certainly finds nothing, so that nobody must parse this JSON."""
    return b'"messageId"' in source or b'"contextId"' in source


def a2a_parts(value: object) -> list[object] | None:
    """Return the texts and the data of an A2A message or task. None: the value is neither.

    The history of a task is left out, because the session has these messages itself.
    """
    if not isinstance(value, dict):
        return None
    if value.keys() >= {"messageId", "role", "parts"}:
        return _parts_of(value)

    status = value.get("status")
    if "contextId" in value and isinstance(status, dict) and "state" in status:
        holders = [*_objects_in(value.get("artifacts")), status.get("message")]
        return [part for holder in holders for part in _parts_of(holder)]

    names = list(value.keys() - _BESIDE_ENVELOPE)
    if len(names) == 1 and names[0] in _ENVELOPES:
        return a2a_parts(value[names[0]])
    return None


def _parts_of(holder: object) -> list[object]:
    """Return the content of a message or an artifact, without its files."""
    parts = _objects_in(holder.get("parts")) if isinstance(holder, dict) else []
    return [part[name] for part in parts for name in ("text", "data") if name in part]


def _objects_in(items: object) -> list[dict[str, object]]:
    return [each for each in items if isinstance(each, dict)] if isinstance(items, list) else []
