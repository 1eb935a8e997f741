"""Writes the fixtures of a release: suspended tasks of each client and adapter, also in a tenant.

Run it in a checkout of that release, whose broker and clients it uses: python -m tests.storage.suspended.record
A fixture has the data directory, and `notes.json` with the ids and with what the workers have done.

Each attempt stores the host name of its worker. To keep yours out of the fixtures, run the command in
`unshare --map-root-user --uts`, after `hostname localhost`.
"""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

import broker_node
import mq9
from sdk.conformance.sdks import LANGUAGES, driver_command
from sdk.conformance.suspending import Scene
from tests.cli.conftest import environment
from tests.integrations.frameworks.conftest import AgentUnderTest, Kill, _kill, _start_node
from tests.integrations.frameworks.model_server import ModelServer, plan
from tests.integrations.recorded.stored_agents import WORKERS
from tests.meta.cluster import until
from tests.storage.stored_directories import check_no_path, pack
from tests.storage.suspended.branches import LAST_OLD_STEPS, OLD_SIGNALS, BranchingShop
from tests.storage.suspended.forms import FORMS, FormShop
from tests.storage.suspended.programs import Shop
from tests.storage.suspended.recording import NOTES, credentials, settings
from tests.support.server import AGENT_KEY, ROOT, ServerProcess

Notes = dict[str, Any]

FRAMEWORKS: Final = ("pydantic_ai", "openai_agents", "langgraph", "langchain", "ai_sdk")
# The programs, by the reason for which they wait in the fixture, or else by their state.
PROGRAMS: Final = {
    "sleep": (
        "sleep",
        "early_signal",
        "backoff",
        "backoff_nested",
        "handled_failure",
        "retry_later",
        "saved",
        "batch",
    ),
    "signal": (
        "signal",
        "signal_in_time",
        "signal_too_late",
        "branches",
        "compensation",
        "canceled",
    ),
    "answer": ("question", "second_question", "unanswered", "subtasks"),
    "children": ("subtask",),
    "retry": ("failed_attempt",),
    "failed": ("dead_retried", "dead_redriven"),
    "working": ("interrupted", "interrupted_nested", "interrupted_restart"),
}
TIMEOUT_S: Final = 120
ALSO_IN_A_TENANT: Final = ("tasks", "branches", "conversations", "recorded", "clients")
KINDS: Final = ("forms", *ALSO_IN_A_TENANT, *(f"tenant-{kind}" for kind in ALSO_IN_A_TENANT))


async def until_state(task: mq9.Task, expected: str) -> None:
    async def has_state() -> bool:
        status = await task.status()
        return expected == (status.waiting_code or status.state)

    await until(f"{task} to reach {expected}", has_state, TIMEOUT_S)


async def is_at_rest(client: mq9.Client, shop: Shop) -> bool:
    """A worker keeps a waiting task for a second, and its message with it."""
    for agent in (shop.helper, shop.program):
        for task in (await client.task_list(agent)).tasks:
            attempts = await client.task(task.id).attempts()
            if not attempts or not attempts[-1].ended_ms:
                return shop.is_hanging
    return True


async def suspend(client: mq9.Client, shop: Shop, waiting: str) -> Notes:
    notes = {"waiting": waiting, "keys": shop.keys}
    if shop.program == "batch":
        notes["group"] = (await client.submit_many(shop.program, ["quick", "tea"])).id
        await until("the batch to rest", partial(is_at_rest, client, shop), TIMEOUT_S)
        (task,) = (
            client.task(each.id)
            for each in (await client.task_list(shop.program)).tasks
            if not each.has_ended
        )
    else:
        task = await client.submit(shop.program, "tea")
    if shop.program == "early_signal":
        await task.signal("paid", "early")
    elif shop.program == "second_question":
        await until_state(task, "answer")
        await task.answer("green")
    elif shop.program == "interrupted_restart":
        await until_state(task, "failed")
        await task.retry(from_step="")
        await until_state(task, "answer")
        await task.answer(1)
    await until_state(task, waiting)
    await until(f"{shop.program} to rest", partial(is_at_rest, client, shop), TIMEOUT_S)
    assert shop.is_hanging == (waiting == "working")
    return notes | {"task": task.id}


async def suspend_tasks(client: mq9.Client, workers: AsyncExitStack) -> Notes:
    shops = {
        Shop(program, is_old=True): waiting
        for waiting, programs in PROGRAMS.items()
        for program in programs
    }
    for shop in shops:
        await workers.enter_async_context(shop.working(client))
    notes = await asyncio.gather(
        *(suspend(client, shop, waiting) for shop, waiting in shops.items())
    )
    return {shop.program: each for shop, each in zip(shops, notes, strict=True)}


async def suspend_branches(client: mq9.Client, shop: BranchingShop) -> Notes:
    """The task rests before each signal, so that its journal is the work of several runs."""
    task = await client.submit(shop.program, "tea")

    async def rests_after(runs: int) -> bool:
        return len(await task.attempts()) > runs and await is_at_rest(client, shop)

    async def rests_at_its_end() -> bool:
        return LAST_OLD_STEPS[shop.program] in shop.calls and await rests_after(0)

    await until(f"the first run of {shop.program}", partial(rests_after, 0), TIMEOUT_S)
    for signal in OLD_SIGNALS[shop.program]:
        runs = len(await task.attempts())
        assert await task.signal(signal, "old")
        await until(f"{shop.program} to take {signal}", partial(rests_after, runs), TIMEOUT_S)
    await until(f"{shop.program} to rest", rests_at_its_end, TIMEOUT_S)
    return {"task": task.id, "keys": shop.keys}


async def suspend_all_branches(client: mq9.Client, workers: AsyncExitStack) -> Notes:
    shops = [BranchingShop(program, is_old=True) for program in OLD_SIGNALS]
    for shop in shops:
        await workers.enter_async_context(shop.working(client))
    notes = await asyncio.gather(*(suspend_branches(client, shop) for shop in shops))
    return dict(zip(OLD_SIGNALS, notes, strict=True))


async def suspend_forms(client: mq9.Client, workers: AsyncExitStack) -> Notes:
    notes = {}
    for program in FORMS:
        shop = FormShop(program, is_old=True)
        await workers.enter_async_context(shop.working(client))
        notes[program] = (await client.submit(program, "tea")).id
        await until(f"{program} to rest", partial(is_at_rest, client, shop), TIMEOUT_S)
    return notes


def start_worker(framework: str, order: dict[str, Any]) -> Kill:
    if framework == "ai_sdk":
        return _start_node(order)
    command = [sys.executable, "-m", "tests.integrations.frameworks.agents", framework]
    with subprocess.Popen(
        command, env=environment(), text=True, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as process:
        process.stdin.write(json.dumps(order) + "\n")
        process.stdin.flush()
        return partial(_kill, int(process.stdout.readline()))


async def converse(stage: AgentUnderTest) -> Notes:
    """One finished turn, and one that has used a tool and waits for an approval."""
    session = await stage.client.mailbox_create()
    first = await stage.submit(plan([("search", "first")]), session=session, context=1024)
    await first.result(timeout_s=TIMEOUT_S)
    second = await stage.submit(
        plan([("search", "second")], [("send", "mail")]), session=session, context=1024
    )
    await until_state(second, "answer")
    return {"session": str(session), "task": second.id, "request": stage.models.requests[-1]}


async def suspend_conversations(
    url: str, connect: dict[str, Any], client: mq9.Client, workers: AsyncExitStack
) -> Notes:
    notes, models = {}, workers.enter_context(ModelServer())
    for framework in FRAMEWORKS:
        address = await client.mailbox_create(framework.replace("_", "."))
        order = {
            "url": url,
            "address": address,
            "helper": "helper",
            "models": models.url,
            "connect": connect,
        }
        stage = AgentUnderTest(client, models, partial(start_worker, framework), order)
        workers.callback(stage.kill)
        notes[framework] = {answer: await converse(stage) for answer in ("yes", "no")}
    return notes


async def suspend_recorded_agents(
    url: str, connect: dict[str, Any], client: mq9.Client, workers: AsyncExitStack
) -> Notes:
    """Each task has used a tool, and waits for the approval of another one."""
    notes, models = {}, workers.enter_context(ModelServer())
    prompt = plan([("search", "first")], [("send", "mail")])
    for language, working in WORKERS.items():
        await client.mailbox_create(language)
        notes[language] = {}
        async with working(url, connect, models):
            for answer, is_streamed in (("yes", True), ("no", False)):
                task = await client.submit(language, {"prompt": prompt, "stream": is_streamed})
                await until_state(task, "answer")
                notes[language][answer] = {"task": task.id, "request": models.requests[-1]}
    return notes


async def suspend_clients(
    url: str, connect: dict[str, Any], client: mq9.Client, _workers: AsyncExitStack
) -> Notes:
    notes = {}
    for language in LANGUAGES:
        scene = Scene(client, language)
        async with scene.working(driver_command(language), url, **connect) as worker:
            notes[language] = {"tasks": await scene.suspend_tasks(worker), "steps": scene.steps}
    return notes


async def record(kind: str, directory: Path) -> None:
    name = f"{mq9.__version__}-{kind}"
    server = ServerProcess(directory, **settings(name, directory)).start()
    fills: dict[str, Callable[..., Awaitable[Notes]]] = {
        "tasks": suspend_tasks,
        "branches": suspend_all_branches,
        "forms": suspend_forms,
        "conversations": partial(suspend_conversations, server.url, credentials(name)),
        "recorded": partial(suspend_recorded_agents, server.url, credentials(name)),
        "clients": partial(suspend_clients, server.url, credentials(name)),
    }
    fill = fills[kind.removeprefix("tenant-")]
    async with mq9.connect(server.url, **credentials(name)) as client, AsyncExitStack() as workers:
        try:
            notes = await fill(client, workers)
        finally:
            # before the workers can return their leases
            assert await asyncio.to_thread(server.stop) == 0
            await client.close()
    server.check_log()
    (directory / NOTES).parent.mkdir()
    (directory / NOTES).write_text(json.dumps(notes, indent=1))
    (server.data_dir / "access.path").unlink(missing_ok=True)  # a path of this machine
    pack(name, directory, "data", NOTES.parent.name)
    check_no_path(name, directory)


def main() -> None:
    for package in (mq9, broker_node):
        assert Path(package.__file__).is_relative_to(ROOT), f"{package} belongs to another checkout"
    os.environ["MQ9_AGENT_KEY"] = AGENT_KEY
    # a failed attempt stores its traceback, which would have the paths of this machine
    sys.tracebacklimit = 0
    for kind in sys.argv[1:] or KINDS:
        with tempfile.TemporaryDirectory() as directory:
            asyncio.run(record(kind, Path(directory)))


if __name__ == "__main__":
    main()
