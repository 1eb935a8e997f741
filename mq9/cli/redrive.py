"""Returns dead letters to their mailboxes, with the options of their senders. docs/build/tasks.md has the rules.

One request acknowledges a dead letter and sends the message to its original mailbox, so this happens exactly once, also if the
command is repeated after a failure. The console does the same in letters.js.
"""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Final

from mq9.client.client import Client
from mq9.client.message import Message
from mq9.client.sealing import header
from mq9.client.wire import ATTEMPT_TIMEOUT, CONTEXT, SendOptions, message_from, send_item
from mq9.errors import Mq9Error, UnavailableError

GROUP: Final = "mq9-redrive"
_PREFIX: Final = "mq9-dead-letter-"
_REASON: Final = _PREFIX + "reason"
# Headers of the delivery, and options that need a decision. All others return as they are.
_REPLACED: Final = frozenset(
    ("mq9-priority", "mq9-tags", "mq9-msg-id", "mq9-key", "mq9-delay", "mq9-context", "mq9-attempt-timeout", "mq9-rate-limit")
)


class Redrive:
    """Reads one dead-letter mailbox as a consumer group."""

    def __init__(self, client: Client, address: str) -> None:
        self._client = client
        self._address = address
        self._keys: dict[
            tuple[str, str], tuple[int, int]
        ] = {}  # by mailbox and key: the id of the letter, and the hash of its payload

    async def fetch(self, count: int) -> list[Message]:
        """The next letters. Unlike those of `Client.fetch`, they have all their headers."""
        config = {"num_msgs": count, "max_wait_ms": 0, "hold": True, "fence": True}
        fields = {"group_name": GROUP, "deliver": "earliest", "encoding": "base64", "config": config}
        reply = await self._client.command("MSG.FETCH", self._address, fields=fields)
        return [replace(message_from(item), headers=item.get("headers") or {}) for item in reply["messages"]]

    async def send_back(self, letter: Message) -> None:
        """Send the message to its original mailbox, and remove the dead letter."""
        origin = letter.headers[_PREFIX + "from"]
        if header(letter.headers, "mq9-cleanup") is not None:  # as a new task, it would repeat the work that it has to undo
            await self._client.task(f"{origin}/{letter.headers[_PREFIX + 'task']}").retry()  # this removes the letter
            return
        options: SendOptions = {
            "priority": letter.priority, "tags": letter.tags, "headers": _headers(letter), "delay_s": _rest_of_delay_s(letter),
            "key": await self._free_key(origin, letter),
        }  # fmt: skip
        sends = [send_item(origin, letter.payload, options)]
        await self._client.ack(self._address, GROUP, [letter.msg_id], fence=letter.fence, sends=sends)
        await self._client.delete(self._address, letter.msg_id)

    async def _free_key(self, origin: str, letter: Message) -> str | None:
        """The key of the letter, unless it could replace a newer message. It replaces only an older letter of this run."""
        key = header(letter.headers, "mq9-key") or ""
        if letter.headers.get(_REASON) in ("policy", "refused"):  # it has never arrived, and is like a new message
            return key
        earlier_id, earlier_hash = self._keys.get((origin, key), (0, None))
        if not key or earlier_id > letter.msg_id:
            return None
        _, separator, token = self._client.own_mailboxes.get(self._address, self._address).partition("~")  # both have the same
        try:
            found = await self._client.command("MSG.QUERY", origin + separator + token, fields={"key": key, "encoding": "base64"})
        except UnavailableError:
            raise
        except Mq9Error:  # the user may not read the mailbox
            return None
        if any(hash(message_from(item).payload) != earlier_hash for item in found["messages"]):
            return None
        self._keys[origin, key] = letter.msg_id, hash(letter.payload)
        return key


def _is_replaced(name: str) -> bool:
    return name.lower() in _REPLACED or name.lower().startswith(_PREFIX)


def _headers(letter: Message) -> dict[str, str]:
    headers = {name: value for name, value in letter.headers.items() if not _is_replaced(name)}
    if _PREFIX + "task" in letter.headers:
        headers["mq9-task"] = "new"
    if _PREFIX + "attempt-timeout" in letter.headers:
        headers[ATTEMPT_TIMEOUT] = letter.headers[_PREFIX + "attempt-timeout"]
    if header(letter.headers, CONTEXT) is not None:
        headers[CONTEXT] = "{}"  # the broker replaces it by the context of the dead letter
    return headers


def _rest_of_delay_s(letter: Message) -> float:
    """The delay begins with the release from a quarantine. It continues while a message is refused by a peer."""
    reason, delay_s = letter.headers.get(_REASON), float(header(letter.headers, "mq9-delay") or 0)
    if reason == "refused":
        return max(delay_s - max(time.time() - letter.create_time_ms / 1000, 0), 0)
    return delay_s if reason == "policy" else 0
