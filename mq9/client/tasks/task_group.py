"""Task groups: many tasks of one mailbox that a caller submits and follows together.
docs/build/tasks.md has the rules.

The broker knows each task of a group by its index. So a caller can send all tasks again, and only
the missing ones are new.

The id of a sealed group also names its agent and contains an id, as that of a sealed task does. The
id of the first message of each task follows from this id and the index. So the broker cannot
exchange the results of two tasks.
"""

import asyncio
import contextlib
import hashlib
import logging
import math
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec

from mq9.client.data.capabilities import capability_headers
from mq9.client.data.message import Capability
from mq9.client.data.plain_sends import check_plain_call
from mq9.client.data.sealing import header, new_head, new_id
from mq9.client.data.spans import inherit_context
from mq9.client.data.values import TYPE
from mq9.client.data.wire import (
    Payload,
    SendOptions,
    encode_message,
    reply_fields,
    send_headers,
    subject,
)
from mq9.client.requests.commands import CommandClient, EncodedMessage
from mq9.client.requests.objects import all_results
from mq9.client.tasks.task import WAIT_S, Task, TaskFailed, follow, split_id
from mq9.client.transport.retry import GRACE_S, NO_LIMIT, CallLimit
from mq9.common.config.bounds import internal_bound
from mq9.errors import Mq9Error, RequestTimeout, TaskEnded, UnavailableError, error
from mq9.protocol.address import public_address
from mq9.protocol.input_digest import DIGEST_BYTES, input_digest
from mq9.protocol.reason import short_reason
from mq9.protocol.routing import ROUTE_ID

log = logging.getLogger("mq9.client")

TASKS_MAX: Final = 100_000  # The broker's limit.
# This many requests are in flight, and share a commit.
BATCH_REQUESTS_MAX: Final = internal_bound("client.task_group.batch_requests", 100)
# Their payloads are limited, so that the last request is answered before its deadline.
BATCH_BYTES_MAX: Final = 4 * 1024 * 1024
# A value with one of these attributes is one payload: a loop over a dict, a table or a pydantic
# model would return its fields.
_RECORD_ATTRIBUTES: Final = ("keys", "model_dump")
_cancellations: Final[set[asyncio.Task[None]]] = set()  # asyncio keeps no reference to a task.


class TaskGroupStatus(msgspec.Struct, frozen=True):
    """The broker has `sent` of the `count` tasks of a group, and `states` counts them.

    `ended`: no more tasks will end.
    """

    count: int
    sent: int = 0
    states: dict[str, int] = {}
    ended: bool = False
    canceled: bool = False


class TaskGroup:
    """Tasks that any client can follow: `id` is a text, which `Client.task_group` accepts.

    It is a secret, as that of a task.
    """

    def __init__(self, client: CommandClient, id: str) -> None:  # noqa: A002
        self._address, self._group, self._key_id, self._sealed_id = split_id(
            id, "a task group: ADDRESS/GROUP"
        )
        if self._key_id:
            client.sealer.name_of(self._key_id)  # This raises NO_KEY.
        self.id = id
        self._client = client

    def __repr__(self) -> str:
        return f"TaskGroup({self.id!r})"

    async def status(self) -> TaskGroupStatus:
        """Return the current state of the group. Raises NotFound if it does not exist."""
        return msgspec.convert(await self._get(limit=0), TaskGroupStatus)

    async def as_completed(self) -> AsyncIterator[Task]:
        """Yield each task when it has ended, also without a result.

        `task.index` is the position of its payload.
        """
        async for tasks, _ in self._pages():
            for task in tasks:
                yield task

    async def questions(self, *, follow: bool = True) -> AsyncIterator[Task]:
        """Yield each task that waits for an answer, once per question, until the group has ended.

        Without `follow`, yield only the tasks that wait now. `task.question` is what the task or
        one of its subtasks asks, and `task.answer` answers this question.
        """
        after, wait_s = 0, 0.0
        while True:
            # With `after=TASKS_MAX`, a task that ends does not end the wait. Only a question does.
            reply = await self._page(wait_s, after=TASKS_MAX, questions_after=after, subtasks=True)
            for each in reply["questions"]:
                task = self._task(each["task"], each["index"])
                # These methods are hidden from applications, but not from this package.
                if "question" in each:
                    is_open = task._set_question(each["question"])  # noqa: SLF001
                else:
                    is_open = await task._read_question(each["generation"])  # noqa: SLF001
                if is_open:
                    yield task
            if reply["ended"] or (reply["next_question"] == after and not follow):
                return
            after, wait_s = reply["next_question"], WAIT_S if follow else 0

    async def results(self, *, timeout_s: float | None = None) -> list[Any]:
        """Wait until all tasks have ended, and return their results in the order of the payloads.

        Raises TaskFailed as soon as one task has ended without a result, and RequestTimeout after
        `timeout_s`. The other tasks continue in both cases.
        """
        results: dict[int | None, Any] = {}
        count = 0
        limit = CallLimit(timeout_s)
        deadline: AbstractAsyncContextManager[None] = contextlib.nullcontext()
        if timeout_s is not None:
            deadline = self._client.channel.attempts(limit.left_s + GRACE_S).until_deadline()
        try:
            async with deadline:
                async for tasks, group_size in self._pages(limit):
                    count = group_size
                    values = await all_results(map(_result, tasks))
                    for task, value in zip(tasks, values, strict=True):
                        results[task.index] = value
        except TimeoutError:
            text = f"not all results after {timeout_s:g} s: {len(results)} tasks are completed"
            raise RequestTimeout("TIMEOUT", text, status=409) from None
        if len(results) < count:
            raise TaskFailed(
                f"the group has ended without {count - len(results)} of its {count} tasks",
                state="canceled",
            )
        return [results[index] for index in range(count)]

    async def cancel(self, reason: str = "") -> None:
        """Cancel all tasks that have not ended."""
        fields = {"reason": short_reason(str(reason)) or None}
        await self._client.command("TASKGROUP.CANCEL", self._address, self._group, fields=fields)

    async def _pages(self, limit: CallLimit = NO_LIMIT) -> AsyncIterator[tuple[list[Task], int]]:
        """Yield pages of tasks in the order of their ends, each with the size of the group.

        Raises TimeoutError if no further task has ended within the limit.
        """
        after, is_question_logged = 0, False
        while True:
            reply = await self._page(min(WAIT_S, limit.left_s), after=after)
            if reply.get("questions") and not (reply["tasks"] or is_question_logged):
                log.warning(
                    "a task of the group %s waits for an answer: use `questions`, or `mq9 task "
                    "group questions`",
                    self.id,
                )
                is_question_logged = True
            after = reply["next"]
            yield (
                [self._task(each["task"], each["index"]) for each in reply["tasks"]],
                reply["count"],
            )
            if reply["ended"] and (not reply["tasks"] or after >= reply["sent"]):
                return
            if not (reply["tasks"] or limit.left_s):
                raise TimeoutError

    async def _page(self, wait_s: float, **position: int) -> dict[str, Any]:
        getting = partial(
            self._get, **position, limit=BATCH_REQUESTS_MAX, max_wait_ms=round(wait_s * 1000)
        )
        return await follow(getting, math.inf, f"task group {self.id}")

    def _task(self, name: str, index: int) -> Task:
        seal = f".{self._key_id}.{_first_id(self._sealed_id, index)}" if self._key_id else ""
        task = Task(self._client, f"{self._address}/{name}{seal}")
        task.index = index
        return task

    async def _get(self, **fields: int) -> dict[str, Any]:
        wait_s = fields.get("max_wait_ms", 0) / 1000
        return await self._client.command(
            "TASKGROUP.GET", self._address, self._group, fields=fields, wait_s=wait_s
        )


class GroupSender:
    """One call of `Client.submit_many`.

    The constructor raises the errors that need no broker, so nothing is sent then.
    """

    def __init__(
        self,
        client: CommandClient,
        mail_address: str,
        payloads: Iterable[Payload],
        options: SendOptions,
    ) -> None:
        self._route: dict[str, str] = {}  # The headers that route the tasks by a capability.
        if isinstance(mail_address, Capability):
            self._route = capability_headers(mail_address, options)
        if options.get("key"):
            raise error(
                "INVALID_REQUEST",
                reason="`submit_many` has no `key`: each task would replace the one before it",
            )
        self._client = client
        self._address = mail_address
        self._options = options
        self._msg_id = options.get("msg_id")
        self._seal_for = options.get("seal_for")
        check_plain_call(options)
        self._sealed_id = new_id(self._msg_id)
        headers = send_headers(options)  # This also checks `msg_id`.
        self._messages = [
            _encoded(index, payload, headers)
            for index, payload in enumerate(payload_list(payloads))
        ]
        self._sealed(0)  # This raises NO_KEY, and the errors for options that exclude `seal_for`.

    async def submit(self, timeout_s: float | None) -> TaskGroup:
        """Create the group, or find it, and send its tasks."""
        client, fields = self._client, self._declaration()
        msg_id = self._msg_id or client.next_id()
        if isinstance(self._address, Capability):  # All tasks of a group go to one agent.
            chosen = await client.channel.route(self._address, self._options, timeout_s, msg_id)
            self._address = chosen.mail_address
            self._route[ROUTE_ID] = msg_id
        reply = await client.command(
            "TASKGROUP.CREATE", self._address, fields=fields, msg_id=msg_id, timeout_s=timeout_s
        )
        seal = ""
        if self._seal_for is not None:
            seal = f".{client.sealer.recipient(self._seal_for).id}.{self._sealed_id}"
        group = TaskGroup(client, f"{public_address(self._destination)}/{reply['group']}{seal}")
        if reply.get("duplicate"):
            status = await client.command(
                "TASKGROUP.GET",
                self._destination,
                reply["group"],
                fields={"limit": 0},
                timeout_s=timeout_s,
            )
            if status.get("canceled") or status.get("sent", 0) == status["count"]:
                return group
        try:
            for batch in self._batches():
                await all_results(self._send(reply["group"], index, timeout_s) for index in batch)
        except TaskEnded:  # Somebody has canceled the group.
            return group
        except Mq9Error as failure:
            # Without a `msg_id`, no program could get the results of the tasks that were sent.
            if not self._msg_id:
                # In an outage, the request goes on without holding the caller past its deadline.
                canceling = asyncio.create_task(_cancel_incomplete(group))
                _cancellations.add(canceling)
                canceling.add_done_callback(_cancellations.discard)
                is_outage = isinstance(failure, UnavailableError) and timeout_s is not None
                await asyncio.wait([canceling], timeout=GRACE_S if is_outage else None)
            raise
        return group

    def _declaration(self) -> dict[str, object]:
        """Return the fields of TASKGROUP.CREATE. Only a chosen `msg_id` can come again."""
        fields: dict[str, object] = {"count": len(self._messages)}
        if not self._msg_id:
            return fields
        each = [input_digest(raw, header(headers, TYPE) or "") for raw, headers in self._messages]
        digest = hashlib.sha256(b"".join(each)).digest()
        if self._seal_for is None:
            fields["input_digest"] = digest[:DIGEST_BYTES].hex()
        else:
            fields["input_digest"] = self._client.sealer.keyed_digests(self._sealed_id, digest)
        if self._options.get("use_existing"):
            fields["use_existing"] = True
        return fields

    @property
    def _destination(self) -> str:
        return self._client.channel.destination(self._address)

    def _batches(self) -> Iterator[range]:
        """Yield the indexes of the tasks that are sent together."""
        first = size_bytes = 0
        for end, (raw, _) in enumerate(self._messages, 1):
            size_bytes += len(raw)
            is_full = end - first == BATCH_REQUESTS_MAX or size_bytes >= BATCH_BYTES_MAX
            if is_full or end == len(self._messages):
                yield range(first, end)
                first, size_bytes = end, 0

    def _sealed(self, index: int) -> EncodedMessage:
        if self._seal_for is None:
            return self._messages[index]
        head = new_head("message", self._destination, _first_id(self._sealed_id, index))
        return self._client.sealer.seal_message(self._seal_for, head, *self._messages[index])

    async def _send(self, group: str, index: int, timeout_s: float | None) -> None:
        client = self._client
        raw, headers = self._sealed(index)
        headers = {
            **headers,
            "mq9-msg-id": client.next_id(),
            "mq9-task": "new",
            "mq9-task-group": f"{group}.{index}",
        }
        headers |= self._route
        inherit_context(headers)
        target = subject("AGENT.SEND") if self._route else subject("MSG.SEND", self._destination)
        with _naming(index):
            await client.channel.connection.call(
                client.channel.attempts(timeout_s), target, raw, reply_fields, headers
            )


async def _cancel_incomplete(group: TaskGroup) -> None:
    with contextlib.suppress(Mq9Error):
        await group.cancel("not all tasks of the group could be sent")


def payload_list(payloads: object) -> list[Payload]:
    """Return the payloads of a group as a list.

    Raises INVALID_REQUEST for a value that is probably one payload, or has no order.
    """
    is_single = isinstance(payloads, str | bytes | bytearray | memoryview) or any(
        hasattr(payloads, name) for name in _RECORD_ATTRIBUTES
    )
    if is_single or isinstance(payloads, set | frozenset) or not isinstance(payloads, Iterable):
        reason = (
            "payloads must be a list with one payload for each task, not a "
            f"{type(payloads).__name__}"
        )
        raise error("INVALID_REQUEST", reason=reason)
    items = list(islice(payloads, TASKS_MAX + 1))  # A generator may have no end.
    if not 0 < len(items) <= TASKS_MAX:
        problem = "has too many items" if items else "is empty"
        raise error(
            "INVALID_REQUEST", reason=f"payloads {problem}: a group has 1 to {TASKS_MAX} tasks"
        )
    return items


def _encoded(index: int, payload: Payload, headers: dict[str, str]) -> EncodedMessage:
    with _naming(index):
        return encode_message(payload, headers)


async def _result(task: Task) -> Any:
    with _naming(task.index):
        return await task.result()


@contextlib.contextmanager
def _naming(index: int | None) -> Iterator[None]:
    """Add the index of the task to an error."""
    try:
        yield
    except Mq9Error as failure:
        failure.add_note(f"This concerns the task for payloads[{index}].")
        raise


def _first_id(sealed_id: str, index: int) -> str:
    """Return the id of the envelope that opens a task of a sealed group."""
    return new_id(f"{sealed_id}.{index}")
