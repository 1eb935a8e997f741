"""Finds the sealing keys that the stored data of a mailbox needs, for `mq9 key usage`.

The scan reads all messages, and then all tasks with their values. Each sealed message or value is
an *envelope*, which needs two keys. Its label names the key of the recipient. The key of the signer
is named inside, so the scan sees it only if the user is the recipient.
"""

import base64
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from mq9.client.client import Client
from mq9.client.data.content import Content, Download
from mq9.client.data.message import Message
from mq9.client.data.reference import read_reference
from mq9.client.data.sealing import SEALED, VALUE, Sealer, header, is_sealed_value
from mq9.client.data.wire import message_payload
from mq9.common.files import exact_json
from mq9.errors import Mq9Error, NotFound
from mq9.protocol.task_states import ENDED

# No worker needs these kinds of data. Without their key, they only become unreadable.
RECORDS: Final = ("finished task", "processed message", "copy")
# The kind of a message with one of these headers. The first match counts.
_KINDS_BY_HEADER: Final = {
    "mq9-history": "conversation",
    "mq9-to": "copy",
    "mq9-dead-letter-from": "dead letter",
}

Keys = set[tuple[str, str]]  # the id and the role of each key


class Envelope(NamedTuple):
    """A sealed message or value."""

    label: str
    content: bytes


class Use(NamedTuple):
    """One message or task needs a key. `role` is "recipient" or "signer"."""

    key_id: str
    role: str
    kind: str  # the kind of data, such as "open task"
    item: str  # the id of the message or task


class KeyScan:
    """Reads one mailbox. `client` must have no keys, so that it returns envelopes as stored."""

    def __init__(self, client: Client, sealer: Sealer, address: str) -> None:
        self._client = client
        self._sealer = sealer
        self._address = address

    async def uses(self) -> AsyncIterator[Use]:
        """Yield the keys of each message and each task."""
        info = await self._client.mailbox_info(self._address)
        is_processed = bool(info.groups) and not any(group.lag for group in info.groups)
        if info.delayed:  # No request reads these, so they can need any key.
            yield Use("", "recipient", "delayed messages", f"{info.delayed} are not due")
        # The keys of the input messages of each task. They count as keys of this task.
        inputs: dict[str, Keys] = {}
        async for message in self._client.query_all(self._address):
            with suppress(NotFound):  # It has expired meanwhile.
                keys = self._keys_of(await self._envelopes_of(message))
                kind = _kind_of(message, is_processed=is_processed)
                is_input = bool(message.task) and kind in ("message", "processed message")
                if keys and is_input:
                    inputs.setdefault(message.task, set()).update(keys)
                    continue
                for key_id, role in keys:
                    yield Use(key_id, role, kind, str(message.msg_id))
        # A task that changes can move past the pages of the list, so its messages name it too.
        for task in sorted({*inputs, *await self._listed_tasks()}):
            with suppress(NotFound):
                kind, keys = await self._keys_of_task(task)
                for key_id, role in keys | inputs.get(task, set()):
                    yield Use(key_id, role, kind, task)

    async def _envelopes_of(self, message: Message) -> list[Envelope]:
        if (label := header(message.headers, SEALED)) is not None:
            return [Envelope(label, message.payload)]
        if header(message.headers, "mq9-history") != "sealed":
            return []
        return await self._stored_envelopes(message.payload, is_object=message.is_reference)

    async def _listed_tasks(self) -> list[str]:
        tasks = []
        after = None
        while True:
            page = await self._client.command("TASK.LIST", self._address, fields={"after": after})
            tasks += [each["task"] for each in page["tasks"]]
            after = page.get("next")
            if not after:
                return tasks

    async def _keys_of_task(self, task: str) -> tuple[str, Keys]:
        """Return the kind of a task, and the keys of its result, its input and its values."""
        # With `details`, the broker does not count the result as read.
        details = await self._read("TASK.GET", task, limit=0, details=True)
        kind = "finished task" if details["state"] in ENDED else "open task"
        keys = self._keys_of(list(_envelopes_in(details.get("result"))))
        if first_input := details.get("input"):
            label = header(first_input.get("headers") or {}, SEALED)
            if label is None:  # The task is not sealed.
                return kind, keys
            keys |= self._keys_of([Envelope(label, message_payload(first_input))])
        async for value, is_object in self._values_of(task, details):
            json = exact_json.encode(value)
            keys |= self._keys_of(await self._stored_envelopes(json, is_object=is_object))
        return kind, keys

    async def _values_of(
        self, task: str, details: dict[str, Any]
    ) -> AsyncIterator[tuple[Any, bool]]:
        """Yield the snapshot, rows, signals and events, and whether each is a reference."""
        after = 0
        while True:
            page = await self._read(
                "TASK.STEPS", task, after=after, values=True, snapshot=not after
            )
            yield page.get("snapshot"), bool(page.get("snapshot_object"))
            for row in page["steps"]:
                yield row.get("value"), bool(row.get("object"))
            after = page.get("next", 0)
            if not after:
                break

        page = {"next": 0, "more": True}
        while page.get("more"):
            page = await self._read("TASK.SIGNALS", task, after=page["next"])
            for signal in page["signals"]:
                yield signal.get("value"), False

        generation = 0
        while generation < details["generation"]:
            events = (await self._read("TASK.GET", task, after=generation, why=True))["events"]
            if not events:
                break
            for event in events:
                yield event.get("event"), False
                yield event.get("ask", {}).get("sealed"), False
            generation = events[-1]["generation"]

    async def _read(self, command: str, task: str, **fields: object) -> dict[str, Any]:
        return await self._client.command(command, self._address, task, fields=fields)

    async def _stored_envelopes(self, json: bytes, *, is_object: bool) -> list[Envelope]:
        """Return the envelope of a value, if any. With `is_object`, `json` refers to the value."""
        if is_object:
            download = Download(self._client.objects, read_reference(json))
            json = await Content(download).load("its key is unknown")
        return list(_envelopes_in(msgspec.json.decode(json)))

    def _keys_of(self, envelopes: list[Envelope]) -> Keys:
        """Return the id and the role of each key of these envelopes."""
        keys = set()
        for label, content in envelopes:
            recipient_id = label.partition(" ")[2]
            keys.add((recipient_id, "recipient"))
            with suppress(Mq9Error):  # The envelope is for another agent.
                signer_id = self._sealer.open(label, content).key_ids[1]
                keys.add((signer_id, "signer"))
        return keys


def _envelopes_in(value: Any) -> Iterator[Envelope]:
    if is_sealed_value(value):
        label, _, text = value[VALUE].rpartition(" ")
        with suppress(ValueError):  # No key would open it.
            yield Envelope(label, base64.b64decode(text))


def _kind_of(message: Message, *, is_processed: bool) -> str:
    for name, kind in _KINDS_BY_HEADER.items():
        if header(message.headers, name) is not None:
            return kind
    return "processed message" if is_processed else "message"
