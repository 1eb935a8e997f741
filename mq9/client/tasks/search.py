"""Finds tasks by the ids and tags of their callers, counts them, and changes many at once."""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal, Unpack

import msgspec

from mq9.client.data.sealing import new_id
from mq9.client.data.times import moment_s
from mq9.client.data.wire import TaskFilters, TaskSelection, check_options
from mq9.client.requests.agent_addresses import knows_agent
from mq9.client.requests.commands import CommandClient
from mq9.client.tasks.status import TaskPage, task_status
from mq9.client.tasks.task import Task, submitted_task
from mq9.common.files import exact_json
from mq9.errors import NotFound, error
from mq9.protocol.address import public_address
from mq9.protocol.task_names import quote_msg_id

_TASK_ID_CHARS: Final = 26

BulkAction = Literal["retry", "cancel", "resume", "delete", "accept", "run"]


class BulkOptions(TaskSelection, total=False):
    """The filters of a bulk operation, and the arguments of its action."""

    from_step: str | None
    reason: str | None


class ErrorGroup(msgspec.Struct, frozen=True):
    """Failed tasks whose reasons differ only in numbers and ids, but not in status codes.

    `group` is a value for the filter `error_group`.
    """

    group: str
    count: int


class TaskCount(msgspec.Struct, frozen=True):
    """How many tasks match a filter. `errors` has the largest groups first."""

    total: int
    states: dict[str, int] = {}
    errors: tuple[ErrorGroup, ...] = ()

    @property
    def is_partial(self) -> bool:
        """Whether `errors` lacks groups, so that each of its counts means "at least"."""
        return sum(each.count for each in self.errors) < self.states.get("failed", 0)


class BulkFailure(msgspec.Struct, frozen=True):
    """Why a bulk operation has not changed a task. `task` is an id for `Client.task`."""

    task: str
    code: str
    error: str


class BulkResult(msgspec.Struct, frozen=True):
    """The result of a bulk operation.

    `total` tasks matched at the start.

    `failures` explains the first of those that have `failed`.
    """

    total: int
    done: int = 0
    failed: int = 0
    failures: tuple[BulkFailure, ...] = ()
    # Only for `accept` and `run`. As `until`, it limits them to the pauses that a dry run counted.
    started_ms: int | None = None


class SearchCommands(CommandClient):
    """The methods of `Client` that find, list, count and change tasks."""

    async def find_task(
        self,
        mail_address: str,
        msg_id: str,
        *,
        seal_for: str | None = None,
        timeout_s: float | None = None,
    ) -> Task:
        """Return the latest task with this `msg_id`. Raises NotFound.

            task = await client.find_task("shop", "order-4007")

        With access control, it finds the tasks of this user, and for a reader of the mailbox also
        those of others.
        """
        if not msg_id:
            raise error("INVALID_REQUEST", reason="msg_id is empty")
        msg_id = str(msg_id)  # Programs also pass order numbers and UUIDs.
        get = partial(self.command, "TASK.GET", fields={"limit": 0}, timeout_s=timeout_s)
        try:
            reply = await get(mail_address, _token(msg_id))
        except NotFound as failure:
            # Try again as the owner of an agent's mailbox, who finds the tasks of all users.
            address = self.channel.destination(mail_address)
            if failure.code != "TASK_NOT_FOUND" or not await knows_agent(self, address):
                raise
            reply = await get(address, _token(msg_id))
        return submitted_task(
            self, self.channel.destination(mail_address), reply["task"], seal_for, new_id(msg_id)
        )

    async def task_list(
        self, mail_address: str, *, timeout_s: float | None = None, **filters: Unpack[TaskFilters]
    ) -> TaskPage:
        """Return a page of a mailbox's tasks, the latest change first, without their results.

        A page can be empty before the last one.
        """
        check_options(filters, TaskFilters)
        fields = {**_given(filters), "why": True}
        reply = await self.command("TASK.LIST", mail_address, fields=fields, timeout_s=timeout_s)
        tasks = (
            task_status(_task_id(self, mail_address, each["task"]), exact_json.for_program(each))
            for each in reply["tasks"]
        )
        return TaskPage(tuple(tasks), reply.get("next"))

    async def task_count(
        self, mail_address: str, *, timeout_s: float | None = None, **filters: Unpack[TaskSelection]
    ) -> TaskCount:
        """Count the matching tasks by state and by error. `timeout_s` applies to each request."""
        check_options(filters, TaskSelection)
        replies = [
            each
            async for each in replies_of(
                self, "TASK.COUNT", mail_address, {"filter": _given(filters)}, timeout_s
            )
        ]
        return msgspec.convert(replies[-1], TaskCount)

    async def task_bulk(
        self,
        mail_address: str,
        action: BulkAction,
        *,
        dry_run: bool = False,
        rate: float | None = None,
        on_progress: Callable[[BulkResult], object] | None = None,
        timeout_s: float | None = None,
        **filters: Unpack[BulkOptions],
    ) -> BulkResult:
        """Retry, cancel, resume or delete all tasks that match.

            await client.task_bulk("shop", "retry", error="timeout")

        The actions `accept` and `run` decide paused tasks, as `Task.decide` does. `rate` is in
        tasks per second, and a `dry_run` only counts. If the call is interrupted, the same call
        does the rest. `timeout_s` is the deadline of each request.
        """
        result = BulkResult(0)
        async for result in bulk_progress(
            self, mail_address, action, dry_run=dry_run, rate=rate, timeout_s=timeout_s, **filters
        ):
            if on_progress is not None:
                on_progress(result)
        return result


async def bulk_progress(
    client: CommandClient,
    mail_address: str,
    action: BulkAction,
    *,
    dry_run: bool = False,
    rate: float | None = None,
    timeout_s: float | None = None,
    **filters: Unpack[BulkOptions],
) -> AsyncIterator[BulkResult]:
    """Run a bulk operation, and yield its totals after each request.

    The first request changes nothing. It fixes the start, after which no task joins the set.
    """
    fields = bulk_fields(action, filters) | {"dry_run": dry_run or None, "rate": rate}
    async for reply in replies_of(client, "TASK.BULK", mail_address, fields, timeout_s):
        yield bulk_result(client, mail_address, reply)


def bulk_fields(action: BulkAction, options: BulkOptions) -> dict[str, object]:
    """Return the action, its arguments and the filter as fields of TASK.BULK."""
    check_options(options, BulkOptions)
    filters = dict(options)
    from_step, reason = filters.pop("from_step", None), filters.pop("reason", None)
    if missing := [name for name, value in filters.items() if value is None]:
        raise error(
            "INVALID_REQUEST",
            reason=f"the filter {missing[0]} is None; without it, more tasks would match",
        )
    return {"action": action, "filter": _given(filters), "from_step": from_step, "reason": reason}


def bulk_result(client: CommandClient, mail_address: str, reply: dict[str, Any]) -> BulkResult:
    """Convert a reply of TASK.BULK."""
    for each in reply.get("failures", ()):
        each["task"] = _task_id(client, mail_address, each["task"])
    return msgspec.convert(reply, BulkResult)


async def replies_of(
    client: CommandClient,
    command: str,
    address: str,
    fields: Mapping[str, object],
    timeout_s: float | None = None,
) -> AsyncIterator[dict[str, Any]]:
    """Yield the reply for each page of a command, with the pauses that the broker asks for."""
    after = None
    while True:
        reply = await client.command(
            command, address, fields={**fields, "after": after}, timeout_s=timeout_s
        )
        yield reply
        if not (after := reply.get("next")):
            return
        await asyncio.sleep(reply.get("pause_ms", 0) / 1000)


def _task_id(client: CommandClient, address: str, task: str) -> str:
    return f"{public_address(client.channel.complete_address(address))}/{task}"


def _token(msg_id: str) -> str:
    """Return the subject token that names a task by its `msg_id`.

    A `msg_id` can equal the id of another task, which the broker prefers unless a character is
    escaped.
    """
    token = quote_msg_id(msg_id)
    looks_like_task_id = len(token) == _TASK_ID_CHARS and token.isalnum()
    if looks_like_task_id:
        return f"%{ord(token[0]):02X}{token[1:]}"
    return token


def _given(filters: Mapping[str, object]) -> dict[str, object]:
    """Return the filters that are not None, with each datetime in seconds since 1970."""
    times = {
        name: moment_s(name, value)
        for name, value in filters.items()
        if isinstance(value, datetime)
    }
    return {name: value for name, value in filters.items() if value is not None} | times
