"""Waits until a task is at rest: it and its subtasks have ended, or wait in the broker.

Only then may the clock move.

Otherwise a sleep might not have begun, and would begin after the jump. Or a worker would still have
the task, and lose its lease.
"""

import asyncio
from collections.abc import Callable
from typing import Final, NamedTuple

from mq9.client.requests.commands import CommandClient
from mq9.client.tasks.task import ASKING, ENDED, Task

POLL_S: Final = 0.02  # no request waits for the beginning of a wait
_PAUSES: Final = ("retry", "delayed")  # the codes of a task whose message is not due


class Rest(NamedTuple):
    """The state of one open task. `obstacle` says why it is not at rest."""

    generation: int
    due_ms: int = 0
    is_parent: bool = False  # it waits for its subtasks
    obstacle: str = ""


async def wait_for_rest(task: Task, now_ms: Callable[[], int], timeout_s: float) -> list[Rest]:
    """The open tasks of the tree; none if the task has ended.

    Raises TimeoutError with the reason.
    """
    loop, earlier = asyncio.get_running_loop(), None
    end_s = loop.time() + timeout_s
    while True:
        await task.status()  # finds the current address
        # `tree` has no waits
        states = await _states(task.reader.client, task.reader.address, task.reader.name, now_ms())
        obstacles = [state.obstacle for state in states if state.obstacle]
        if not obstacles and states == earlier:  # the requests are not atomic
            return states
        if obstacles and loop.time() > end_s:
            raise TimeoutError(f"the task does not wait after {timeout_s:g} s: {obstacles[-1]}")
        earlier = states
        await asyncio.sleep(POLL_S if obstacles else 0)


async def _states(client: CommandClient, address: str, name: str, now_ms: int) -> list[Rest]:
    page = await client.command("TASK.TREE", address, name, fields={})
    own, *descendants = page["tasks"]
    while after := page.get("next"):
        page = await client.command("TASK.TREE", address, name, fields={"after": after})
        descendants += page["tasks"]
    status = await client.command("TASK.GET", address, name, fields={"limit": 0, "why": True})
    if status["state"] in ENDED:
        return []
    below: list[Rest] = []
    for node in descendants:
        if node.get("parent", "") == "" and node["state"] not in ENDED and "task" in node:
            below += await _states(client, node["mail_address"], node["task"], now_ms)
    why, is_parent = status.get("waiting", {}), own.get("waiting") == "children"
    due_ms = why.get("at_ms") or own.get("question", {}).get("deadline_ms", 0)
    is_waiting = "waiting" in own or own["state"] in ASKING or why.get("code") in _PAUSES
    is_continuing = (
        own["state"] != status["state"] or 0 < due_ms <= now_ms or (is_parent and not below)
    )
    obstacle = ""
    if is_continuing or not is_waiting:
        obstacle = (
            f"a task of {address} is {status['state']}; {why.get('text', 'its function runs')}"
        )
    return [Rest(status["generation"], due_ms, is_parent, obstacle), *below]
