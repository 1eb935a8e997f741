"""Merges the thread state of turns that do not wait for each other (`mq9-parallel`). No IO.

Each turn replaces the one entry with the state, so the last writer would undo what others have
changed since it began. Such a turn therefore also stores the fields that it has changed, in an
entry of its own, and readers apply those that the last writer has not seen.
"""

from collections.abc import Mapping
from typing import Any

from mq9.integrations.durable.turns import Entry, state_in


def changed_fields(start: Any, state: Any) -> dict[str, Any]:
    """Return the fields of `state` that differ from `start`; none unless it is an object."""
    if not isinstance(state, dict):
        return {}
    known = start if isinstance(start, dict) else {}
    return {name: value for name, value in state.items() if (name, value) not in known.items()}


def current_state(entries: Mapping[int, Entry], agent: str) -> Any:
    """Return `state_in` these entries by id, with the changes of parallel turns.

    If several have changed a field, the turn that has begun last wins.
    """
    state = state_in(entries.values(), agent)
    if not isinstance(state, dict):
        return state
    writer = next(entry for entry in entries.values() if entry.get("state") is state)
    if "until" not in writer:  # Its turn has waited for all others.
        return state
    changes = {
        number: entry
        for number, entry in entries.items()
        if "changed" in entry and entry["agent"] == writer["agent"]
    }
    latest: dict[str, Any] = {}
    for entry in sorted(changes.values(), key=lambda each: each["until"]):
        latest |= entry["changed"]
    unseen = [entry for number, entry in changes.items() if number > writer["until"]]
    return state | {name: latest[name] for entry in unseen for name in entry["changed"]}
