"""The requests of a running task about its conversation and its budget. docs/design/frameworks.md has the protocol."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import msgspec

from mq9.client.data.reference import OBJECT
from mq9.client.data.sealing import TaskSeal, new_head, new_id
from mq9.client.runs.step_store import INLINE_BYTES_MAX
from mq9.client.runs.task_link import TaskLink
from mq9.errors import Mq9Error
from mq9.protocol.usage import Usage


@dataclass(slots=True)
class StoredConversation:
    """`session` is empty if the task has no conversation. `entries` are by their ids, the oldest first."""

    session: str = ""
    entries: dict[int, dict[str, Any]] = field(default_factory=dict)
    summary: str = ""
    waits: bool = False  # an earlier turn is open, so nothing was read


class SessionLink:
    """Large entries are objects, and those of a sealed task are sealed for this agent."""

    def __init__(self, link: TaskLink) -> None:
        self._link = link

    async def read(self, *, enter: bool) -> StoredConversation | None:
        """With `enter`, only if all earlier turns have ended. None: the broker cannot store this conversation."""
        stored, after = StoredConversation(), 0
        while (
            reply := await self._command("TASK.HISTORY", {"after": after, "enter": enter})
        ) is not None:
            stored.session, stored.waits = reply.get("session", ""), reply.get("waits", False)
            for entry in reply.get("entries", ()):
                value = (
                    await self._link.download_json(entry["value"])
                    if entry.get("object")
                    else entry["value"]
                )
                if (opened := self._opened(value, stored.session)) is not None:
                    stored.entries[entry["id"]] = opened
            if not (after := reply.get("next", 0)):
                stored.summary = "" if self._link.is_sealed else reply.get("summary", "")
                return stored
        return None

    async def append(
        self, session: str, entry: dict[str, Any], *, key: str = "", if_busy: str | None = None
    ) -> None:
        """Returns once the entry is durable. It replaces the one with the same `key`."""
        link, headers = self._link, {"mq9-msg-id": self._link.client.next_id()}
        if link.head is not None:
            sealer = link.client.sealer
            head = new_head(
                "history", link.head.to, new_id(), link.first.sealed_id, link.first.sender
            )
            entry = sealer.seal_value(
                sealer.own_name, head, msgspec.json.encode(entry | {"session": session})
            )
            key = key and new_id(f"{link.first.sender} {key}")
        json = msgspec.json.encode(entry)
        if len(json) > min(INLINE_BYTES_MAX, link.client.objects.payload_max // 2):
            reference = await link.upload_json(json)
            json, headers[OBJECT] = reference.encoded(), reference.header
        await link.command(
            "TASK.HISTORY", {"append": msgspec.Raw(json), "key": key, "if_busy": if_busy}, headers
        )

    def _opened(self, value: dict[str, Any], session: str) -> dict[str, Any] | None:
        """None: it belongs to another caller. Raises NOT_SEALED."""
        head, sealer = self._link.head, self._link.client.sealer
        if head is None:
            return value
        entry, sealed = sealer.open_value(value, "history", TaskSeal(head.to, "", sealer.own_name))
        return (
            dict(entry)
            if (sealed.caller, entry["session"]) == (self._link.first.sender, session)
            else None
        )

    async def claim(self, model_calls: int) -> tuple[list[Usage], int] | None:
        """Announce the total of this task, with running calls. None: the broker is too old.

        Returns the usage of each tree that contains the task, the root first, and the calls that the task itself has stored.
        """
        reply = await self._command("TASK.USAGE", {"model_calls": model_calls})
        return (
            None
            if reply is None
            else (msgspec.convert(reply["usage"], list[Usage]), reply["stored_calls"])
        )

    async def _command(self, name: str, fields: dict[str, Any]) -> dict[str, Any] | None:
        try:
            reply = await self._link.command(name, fields)
        except Mq9Error as failure:
            if failure.code != "UNKNOWN_COMMAND":
                raise
            return None
        return None if reply.get("unsupported") else reply
