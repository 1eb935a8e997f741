"""The requests of a running task about its conversation and its budget.

docs/design/frameworks.md has the protocol.
"""

import logging
from dataclasses import dataclass, field
from itertools import dropwhile
from typing import Any, Final, NamedTuple

import msgspec

from mq9.client.data.reference import OBJECT
from mq9.client.data.sealing import Head, TaskSeal, new_head, new_id
from mq9.client.runs.step_store import INLINE_BYTES_MAX
from mq9.client.runs.task_link import TaskLink
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import STEP_PAGE_MAX
from mq9.common.files import exact_json
from mq9.errors import Mq9Error
from mq9.protocol.usage import Usage

log = logging.getLogger("mq9.client")

_DROPS_PER_REQUEST: Final = internal_bound("client.session_link.drops", STEP_PAGE_MAX)


@dataclass(slots=True)
class StoredConversation:
    """The conversation of a task, as the broker has stored it.

    `session` is empty if the task has none. `entries` are by their ids, the oldest first.
    """

    session: str = ""
    entries: dict[int, dict[str, Any]] = field(default_factory=dict)
    summary: str = ""
    waits: bool = False  # An earlier turn is open, so nothing was read.


class _SealedEntry(NamedTuple):
    """An opened entry. `task` is its turn; empty if the broker cannot replace entries."""

    id: int
    task: str
    content: dict[str, Any]
    head: Head
    is_outdated: bool

    @property
    def place(self) -> int:
        """The position in the conversation: the id of the entry, or of its original."""
        return int(self.content.get("place", self.id))


def _current(entries: list[_SealedEntry]) -> list[_SealedEntry]:
    """Return the entries that neither a copy nor a newer thread state replaces, in their order."""
    latest: dict[object, _SealedEntry] = {}
    for entry in sorted(entries, key=lambda each: (each.place, each.id)):
        owner = entry.head.caller, entry.content.get("form"), entry.content.get("agent")
        latest[owner if "state" in entry.content else entry.place] = entry
    return sorted(latest.values(), key=lambda each: each.place)


class SessionLink:
    """Reads and extends the conversation of a task, and claims model calls from its budget.

    Large entries are stored as objects. The entries of a sealed task are sealed for this agent.
    """

    def __init__(self, link: TaskLink) -> None:
        self._link = link

    async def read(self, *, enter: bool) -> StoredConversation | None:
        """Return the conversation, or None in a simulation, which stores none.

        With `enter`, the broker returns entries only if all earlier turns have ended.
        """
        stored, sealed = await self._read(enter=enter)
        if stored is None or not sealed:
            return stored
        caller = self._link.first.sender
        stored.entries = {
            each.place: each.content for each in _current(sealed) if each.head.caller == caller
        }
        if all(each.task for each in sealed):
            try:
                await self._seal_anew(sealed)
            except (
                Mq9Error
            ) as failure:  # The old entries still serve, for example in a full session.
                if self._link.stopped_by is not None:
                    raise
                log.warning("the conversation still needs an old key: %s", failure)
        return stored

    async def _read(self, *, enter: bool) -> tuple[StoredConversation | None, list[_SealedEntry]]:
        """Return the conversation with its plain entries, and the sealed ones of all callers."""
        stored, head = StoredConversation(), self._link.head
        sealed: list[_SealedEntry] = []
        after = 0
        while True:
            reply = await self._command("TASK.HISTORY", {"after": after, "enter": enter})
            if reply is None:
                return None, []
            stored.session = reply.get("session", "")
            stored.waits = reply.get("waits", False)
            for entry in reply.get("entries", ()):
                if entry.get("object"):
                    entry["value"] = await self._link.download_json(entry["value"])
                if head is None:
                    stored.entries[entry["id"]] = entry["value"]
                else:
                    sealed.append(self._opened(entry, head.to))
            after = reply.get("next", 0)
            if not after:
                stored.summary = "" if self._link.is_sealed else reply.get("summary", "")
                return stored, [
                    each for each in sealed if each.content["session"] == stored.session
                ]

    async def _seal_anew(self, entries: list[_SealedEntry]) -> None:
        """Replace the entries that need an old key: see docs/design/encryption.md#rotation."""
        copied = list(dropwhile(lambda each: not each.is_outdated, _current(entries)))
        for entry in copied:
            copy = self._sealed(entry.content | {"place": entry.place}, entry.head)
            # A key marks a thread state. Its usual key could replace a newer state.
            key = f"copy {entry.place}" if "state" in entry.content else ""
            await self._store(copy, {"key": key, "of_task": entry.task})
        if copied:
            _, entries = await self._read(enter=False)
        replaced = sorted({each.id for each in entries} - {each.id for each in _current(entries)})
        for start in range(0, len(replaced), _DROPS_PER_REQUEST):
            drop = replaced[start : start + _DROPS_PER_REQUEST]
            await self._link.command("TASK.HISTORY", {"drop": drop})

    async def append(
        self, session: str, entry: dict[str, Any], *, key: str = "", if_busy: str | None = None
    ) -> None:
        """Store an entry durably. It replaces the entry with the same `key`."""
        link = self._link
        if link.head is not None:
            head = new_head(
                "history", link.head.to, new_id(), link.first.sealed_id, link.first.sender
            )
            entry = self._sealed(entry | {"session": session}, head)
            if key:
                key = new_id(f"{link.first.sender} {key}")
        await self._store(entry, {"key": key, "if_busy": if_busy})

    def _sealed(self, content: dict[str, Any], head: Head) -> dict[str, Any]:
        sealer = self._link.client.sealer
        return sealer.seal_value(sealer.own_name, head, exact_json.encode(content))

    async def _store(self, entry: dict[str, Any], fields: dict[str, Any]) -> None:
        link, headers = self._link, {"mq9-msg-id": self._link.client.next_id()}
        json = exact_json.encode(entry)
        if len(json) > min(INLINE_BYTES_MAX, link.client.objects.payload_max // 2):
            reference = await link.upload_json(json)
            json, headers[OBJECT] = reference.encoded(), reference.header
        await link.command("TASK.HISTORY", {"append": msgspec.Raw(json), **fields}, headers)

    def _opened(self, entry: dict[str, Any], address: str) -> _SealedEntry:
        """Unseal an entry of a reply. Raises NOT_SEALED."""
        sealer = self._link.client.sealer
        own = TaskSeal(address, "", sealer.own_name)
        content, opened = sealer.open_task_value(entry["value"], "history", own)
        return _SealedEntry(
            entry["id"],
            entry.get("task", ""),
            content,
            opened.head,
            is_outdated=sealer.is_outdated(opened),
        )

    async def claim(self, model_calls: int) -> tuple[list[Usage], int] | None:
        """Announce how many model calls this task has made, including running ones.

        Returns the usage of each tree that contains the task, the root first, and the number of
        calls that the task itself has stored. Returns None in a simulation.
        """
        reply = await self._command("TASK.USAGE", {"model_calls": model_calls})
        if reply is None:
            return None
        return msgspec.convert(reply["usage"], list[Usage]), reply["stored_calls"]

    async def _command(self, name: str, fields: dict[str, Any]) -> dict[str, Any] | None:
        """Return the reply to a command, or None in a simulation, whose stand-in lacks it."""
        reply = await self._link.command(name, fields)
        return None if reply.get("unsupported") else reply
