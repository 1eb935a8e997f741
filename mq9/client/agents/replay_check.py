"""Replays the open tasks of a mailbox against a function.

The check executes no step, and changes nothing in the broker.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

import msgspec

from mq9.client.agents.functions import Function
from mq9.client.consumers.leases import Lease
from mq9.client.data.sealing import header
from mq9.client.data.wire import check_mailbox, message_from
from mq9.client.durable.cleanup import CLEANUP_OF
from mq9.client.durable.endings import mismatch_at_end
from mq9.client.durable.running_task import RunningTask
from mq9.client.replay.reports import summary
from mq9.client.requests.agent_addresses import open_with_key, resolve
from mq9.client.requests.commands import CommandClient
from mq9.client.runs.snapshots import snapshot_in
from mq9.client.runs.step_store import StepStore
from mq9.client.runs.task_link import WorkerState
from mq9.errors import NotFound, error

CONCURRENCY: Final = 16
REPLAY_S_MAX: Final = 120  # The time limit for one task.


class ReplayReport(msgspec.Struct, frozen=True):
    """The result of replaying one open task.

    `problem` says why the task would pause, or is empty.

    With `warnings`, it would continue despite these differences.
    """

    task: str
    problem: str = ""
    warnings: tuple[str, ...] = ()


async def check_replay(
    client: CommandClient, mail_address: str, function: Callable[..., Any], *, strict: bool = False
) -> list[ReplayReport]:
    """See `Client.check_replay`."""
    check_mailbox(mail_address, "check_replay")
    await resolve(client, mail_address)
    await open_with_key(client, mail_address)
    runner, limit = Function(function, CONCURRENCY), asyncio.Semaphore(CONCURRENCY)

    async def check(name: str) -> ReplayReport | None:
        async with limit:
            try:
                task = await _task_of(client, mail_address, name)
                return None if task is None else await _check(task, runner, strict=strict)
            except NotFound:  # The task was deleted meanwhile.
                return None

    names = {name: None async for name in _open_tasks(client, mail_address)}
    checks = [asyncio.create_task(check(name)) for name in names]
    try:
        return [each for each in await asyncio.gather(*checks) if each is not None]
    finally:
        runner.close()
        for each in checks:
            each.cancel()


async def _open_tasks(client: CommandClient, address: str) -> AsyncIterator[str]:
    after = None
    while True:
        reply = await client.command("TASK.LIST", address, fields={"state": "open", "after": after})
        for fields in reply["tasks"]:
            yield fields["task"]
        if not (after := reply.get("next")):
            return


async def _task_of(client: CommandClient, address: str, name: str) -> RunningTask | None:
    """Return a task that is ready for a replay, or None if it has nothing to replay."""
    details = await client.command("TASK.GET", address, name, fields={"limit": 0, "details": True})
    if not details.get("steps") or "input" not in details:
        return None
    item = {"msg_id": 0, **details["input"], "task": name}
    message = client.channel.received(address, message_from(item), has_group=True)
    if header(message.headers, CLEANUP_OF):
        return None
    # The check only reads, so its lease supplies just the address.
    lease = Lease(address, "", 0, lambda *_: None)
    return RunningTask(client, message, lambda: lease)


async def _check(task: RunningTask, function: Function, *, strict: bool) -> ReplayReport:
    link, store = task.link, StepStore(task.link, task.link.name)
    link.worker = WorkerState(is_strict=strict)
    reply = await link.read("TASK.STEPS", link.name, {"limit": 1, "snapshot": True})
    if not any(row.key or row.order for row in await store.load()):
        raise error(
            "INVALID_REQUEST",
            reason="a replay needs the values of steps: use the agent key, or the grant `receive`",
        )
    snapshot = await snapshot_in(link, reply | {"steps": len(store.rows)}, is_continued=True)
    try:
        async with asyncio.timeout(REPLAY_S_MAX):
            run, failure = await task.replay_only(function.call_with, store, snapshot)
    except TimeoutError:
        return ReplayReport(task.id, f"the replay has not ended in {REPLAY_S_MAX} s")
    finally:
        task.end()
    mismatch = run.dispatcher.mismatch if run.waits.is_suspended else mismatch_at_end(run, failure)
    problem = summary(mismatch, is_sealed=False) if mismatch else ""
    return ReplayReport(task.id, problem, tuple(run.warnings))
