"""Returns dead letters to their mailboxes, with the options of their senders.

The letter of a task resumes this task, and the broker removes the letter. For any other letter, one
request acknowledges it, deletes it, and sends the message to the group that gave it up. Both happen
exactly once, also if the command is repeated.

All redrives read as one consumer group, so only one of them gets each letter. A redrive holds the
leases of the letters that it skips, so that FETCH continues after them, and releases them last.

docs/design/redrive.md has the rules. The console does the same in redrive.js.
"""

import time
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

from mq9.cli.mailboxes.letter_outcomes import outcomes_of
from mq9.client.client import Client
from mq9.client.data.message import Message
from mq9.client.data.sealing import header
from mq9.client.data.wire import ATTEMPT_TIMEOUT, CONTEXT, SendOptions, message_from, send_item
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import UNACKED_PER_GROUP_MAX
from mq9.errors import DeliveryLost, Mq9Error, NotFound, UnavailableError

GROUP: Final = "mq9-redrive"
_BATCH: Final = internal_bound("cli.redrive.batch", 100)
_PREFIX: Final = "mq9-dead-letter-"
_REASON: Final = _PREFIX + "reason"
_TASK: Final = _PREFIX + "task"
_NOT_RESUMABLE: Final = ("TASK_NOT_FOUND", "TASK_EVICTED", "TASK_ENDED", "INVALID_REQUEST")
# Headers of the delivery, and options that need a decision. All others return as they are.
_REPLACED: Final = frozenset(
    (
        "mq9-priority",
        "mq9-tags",
        "mq9-msg-id",
        "mq9-key",
        "mq9-delay",
        "mq9-context",
        "mq9-attempt-timeout",
        "mq9-rate-limit",
    )
)


class _KeyedLetter(NamedTuple):
    """A letter that this redrive has sent with its key."""

    msg_id: int
    payload_hash: int


class Redrive:
    """Reads one dead-letter mailbox as a consumer group."""

    def __init__(
        self,
        client: Client,
        address: str,
        *,
        allows_new: bool = False,
        fallback_group: str | None = None,
    ) -> None:
        """Prepare a redrive.

        With `allows_new`, a task that cannot be resumed starts as a new one. `fallback_group` gets
        the letters whose own group is gone or unknown.
        """
        self._client = client
        self._address = address
        self._allows_new = allows_new
        self._fallback_group = fallback_group
        # The fencing tokens of the leased letters that have not returned, by id.
        self._held: dict[int, str] = {}
        self._started_tasks: set[str] = set()
        self._keyed_letters: dict[tuple[str, str], _KeyedLetter] = {}  # by origin and key

    async def fetch(self, count: int) -> list[Message]:
        """Fetch the next dead letters with all their headers, which `Client.fetch` would filter."""
        config = {"num_msgs": count, "max_wait_ms": 0, "hold": True, "fence": True}
        fields = {
            "group_name": GROUP,
            "deliver": "earliest",
            "encoding": "base64",
            "config": config,
        }
        reply = await self._client.command("MSG.FETCH", self._address, fields=fields)
        return [
            replace(message_from(item), headers=item.get("headers") or {})
            for item in reply["messages"]
        ]

    async def read(self, wanted: set[int]) -> AsyncIterator[Message]:
        """Lease and yield the letters with these ids, and remove each id from `wanted`.

        The ids that remain were not available to the group. A task can have several letters, of
        which only the first is yielded.
        """
        while wanted and (letters := await self.fetch(_BATCH)):
            self._held.update((letter.msg_id, letter.fence) for letter in letters)
            for letter in letters:
                if letter.msg_id not in wanted:
                    continue
                wanted.remove(letter.msg_id)
                if letter.headers.get(_TASK) not in self._started_tasks:
                    yield letter

    @property
    def is_blocked(self) -> bool:
        """Whether the letters that stay fill the group, so that it gets no later one."""
        return len(self._held) >= UNACKED_PER_GROUP_MAX

    async def release_rest(self) -> None:
        """Leave the letters from `read` that have not returned to the next redrive."""
        by_fence: dict[str, list[int]] = {}
        for msg_id, fence in self._held.items():
            by_fence.setdefault(fence, []).append(msg_id)
        self._held.clear()
        for fence, msg_ids in by_fence.items():
            await self._release(fence, msg_ids)

    async def _release(self, fence: str, msg_ids: list[int]) -> None:
        """End the lease of these letters. One that has been deleted makes the broker refuse all."""
        try:
            await self._client.ack(self._address, GROUP, msg_ids, outcome="release", fence=fence)
        except DeliveryLost:
            if len(msg_ids) > 1:
                for each in msg_ids:
                    await self._release(fence, [each])

    async def send_back(self, letter: Message) -> None:
        """Resume the task or send the message to its origin, and remove the dead letter.

        If somebody else has removed the letter meanwhile, the error says who has done what.
        """
        origin = letter.headers[_PREFIX + "from"]
        try:
            is_resumed = _TASK in letter.headers and await self._resume(origin, letter)
            if not is_resumed:
                await self._send(origin, letter)
        except UnavailableError:
            raise
        except Mq9Error:
            [outcome] = await outcomes_of(self._client, self._address, [letter.msg_id])
            if outcome.stored:
                raise
            self._held.pop(letter.msg_id, None)
            if not (_TASK in letter.headers and outcome.may_be_by_parent):
                raise outcome.as_error() from None
        self._held.pop(letter.msg_id, None)
        await self.remove(letter.msg_id)

    async def remove(self, msg_id: int) -> None:
        """Delete a letter that has returned, unless the broker has done so."""
        with suppress(NotFound):
            await self._client.command(
                "MSG.DELETE", self._address, str(msg_id), fields={"returned": True}
            )

    async def _resume(self, origin: str, letter: Message) -> bool:
        """Retry the task of a dead letter. Returns False if the letter must start a new task.

        A clean-up never starts a new task, which would repeat the work that it has to undo.
        """
        task = letter.headers[_TASK]
        try:
            await self._client.command(
                "TASK.RETRY", origin, task, fields={}, msg_id=self._client.next_id()
            )
        except Mq9Error as failure:
            is_cleanup = header(letter.headers, "mq9-cleanup") is not None
            if failure.code not in _NOT_RESUMABLE or is_cleanup:
                raise
            if self._allows_new:
                return False
            failure.add_note(
                "The task cannot be resumed, so its letter stays. With --allow-new, a new task repeats all steps."
            )
            raise
        self._started_tasks.add(task)
        return True

    async def _send(self, origin: str, letter: Message) -> None:
        """Acknowledge a letter and send its message, in one request."""
        options: SendOptions = {
            "priority": letter.priority,
            "tags": letter.tags,
            "headers": _headers(letter),
            "delay_s": _rest_of_delay_s(letter),
            "key": await self._free_key(origin, letter),
        }
        sends = [send_item(origin, letter.payload, options)]
        ack = {
            "group_name": GROUP,
            "msg_id": letter.msg_id,
            "fence": letter.fence,
            "sends": sends,
            "allow_new": self._allows_new,
            "fallback_group": self._fallback_group,
        }
        reply = await self._client.command(
            "MSG.ACK", self._address, fields=ack, msg_id=self._client.next_id()
        )
        self._started_tasks.update(reply.get("tasks", ()))

    async def _free_key(self, origin: str, letter: Message) -> str | None:
        """Return the key to resend a letter with, or None if it could replace a newer message.

        A letter that has never reached the mailbox keeps its key, like a new message. Any other
        letter may replace only an older letter that this command has sent.
        """
        key = header(letter.headers, "mq9-key") or ""
        has_never_arrived = letter.headers.get(_REASON) in ("policy", "refused")
        if has_never_arrived:
            return key
        if not key:
            return None
        sent = self._keyed_letters.get((origin, key))
        if sent is not None and sent.msg_id > letter.msg_id:
            return None
        stored = await self._messages_with_key(origin, key)
        if stored is None:
            return None
        for message in stored:
            is_from_this_redrive = sent is not None and hash(message.payload) == sent.payload_hash
            if not is_from_this_redrive:
                return None
        self._keyed_letters[origin, key] = _KeyedLetter(letter.msg_id, hash(letter.payload))
        return key

    async def _messages_with_key(self, origin: str, key: str) -> list[Message] | None:
        """Return the messages of `origin` with this key, or None if the user cannot read them."""
        # A private mailbox and its dead-letter mailbox have the same owner token.
        complete_address = self._client.own_mailboxes.get(self._address, self._address)
        _, separator, token = complete_address.partition("~")
        try:
            found = await self._client.command(
                "MSG.QUERY", origin + separator + token, fields={"key": key, "encoding": "base64"}
            )
        except UnavailableError:
            raise
        except Mq9Error:
            return None
        return [message_from(item) for item in found["messages"]]


def _is_replaced(name: str) -> bool:
    return name.lower() in _REPLACED or name.lower().startswith(_PREFIX)


def _headers(letter: Message) -> dict[str, str]:
    """Return the headers with which the message of a letter is sent again."""
    headers = {name: value for name, value in letter.headers.items() if not _is_replaced(name)}
    if _TASK in letter.headers:
        headers["mq9-task"] = "new"
    if _PREFIX + "attempt-timeout" in letter.headers:
        headers[ATTEMPT_TIMEOUT] = letter.headers[_PREFIX + "attempt-timeout"]
    if header(letter.headers, CONTEXT) is not None:
        headers[CONTEXT] = "{}"  # the broker replaces it by the context of the dead letter
    return headers


def _rest_of_delay_s(letter: Message) -> float:
    """Return the seconds by which a redriven message must still be delayed.

    The delay of a quarantined message begins at its release. The delay of a message that a peer has
    refused has kept running.
    """
    reason = letter.headers.get(_REASON)
    delay_s = float(header(letter.headers, "mq9-delay") or 0)
    if reason == "refused":
        elapsed_s = max(time.time() - letter.create_time_ms / 1000, 0)
        return max(delay_s - elapsed_s, 0)
    return delay_s if reason == "policy" else 0
