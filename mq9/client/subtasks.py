"""Submits the children of one run. docs/build/tasks.md is the manual.

The broker knows a child by its address and a *key*, so a later run finds it again. The key is `msg_id`, or a hash of the payload
with a count of equal calls. The position of a call would not do: a run that continues from a snapshot skips calls, and would get
the result of another step.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Any, Final

from mq9.client.agent_addresses import find_agent
from mq9.client.commands import CommandClient
from mq9.client.sealing import new_id
from mq9.client.task import Task, submitted_task
from mq9.client.values import FileInValue, encode_payload, is_file
from mq9.client.wire import Payload, SendOptions, send_item
from mq9.errors import NotFound, error

_OBJECT_ID: Final = re.compile(rb'(?<=\{"\$object":\{"id":")[0-9a-f]{32}')  # each upload of the same file has another one

Command = Callable[[str, dict[str, Any]], Awaitable[dict[str, Any]]]


class Subtasks:
    """`command` sends a request about the task `parent`."""

    def __init__(self, client: CommandClient, parent: str, command: Command) -> None:
        self._client = client
        self._parent = parent
        self._command = command
        self._keys: set[tuple[str, str]] = set()  # with their addresses

    async def submit(self, mail_address: str, payload: Payload, options: SendOptions) -> Task:
        """Start a child, or find it."""
        client, key, agent = self._client, options.get("msg_id"), options.get("seal_for")
        if agent is not None and not key:
            raise error("INVALID_REQUEST", reason="a sealed subtask needs a `msg_id`, by which the next attempt finds it")
        if has_files := _has_files(payload):
            payload, options = await client.objects.task_message(mail_address, payload, options, None)
        used, address = client.own_mailboxes.get(mail_address), client._destination(mail_address)  # noqa: SLF001  # for this package
        if not key:
            raw, kind = encode_payload(payload)
            digest = hashlib.sha256(kind.encode() + b"\n" + (_OBJECT_ID.sub(b"", raw) if has_files else raw)).hexdigest()[:32]
            key = next(each for number in count(1) if (address, each := f"{digest}.{number}") not in self._keys)
        msg_id = f"{self._parent}/{key}"
        item = send_item(address, payload, {**options, "msg_id": msg_id}, client.sealer)
        del item["headers"]["mq9-msg-id"]  # only the envelope needs it
        self._keys.add((address, key))
        try:
            reply = await self._command("TASK.SUBMIT", {"key": key, "sends": [item]})
        except BaseException as failure:  # also after a cancellation, the same call must have the same key
            self._keys.discard((address, key))
            if isinstance(failure, NotFound):  # the next attempt needs the present address
                await find_agent(client, mail_address, failure, used)
            raise
        return submitted_task(client, reply["mail_address"], reply["task"], agent, new_id(msg_id))


def _has_files(payload: Payload) -> bool:
    if is_file(payload):
        return True
    try:
        encode_payload(payload)
    except FileInValue:
        return True
    return False
