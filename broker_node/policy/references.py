"""Finds the references to files in a JSON value, so that none bypasses the content policy."""

import json
from contextlib import suppress
from typing import Any


def references_in(value: bytes) -> set[tuple[bytes, bytes]]:
    """Return the mailbox and the id in each reference."""
    found: set[tuple[bytes, bytes]] = set()

    def on_object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        for name, member in pairs:
            if name == "$object" and isinstance(member, dict):
                address = str(member.get("mailbox")).encode(errors="replace")
                found.add((address, str(member.get("id")).encode(errors="replace")))
        return dict(pairs)

    # A value that cannot be parsed is sealed, or longer than the policy reads. The lines of the
    # policy can reject both.
    with suppress(ValueError, RecursionError):
        json.loads(value, object_pairs_hook=on_object)
    return found
