"""Tasks that the broker and a client of the previous release have suspended finish without a repeated step."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import mq9
from sdk.conformance.driver import Driver
from sdk.conformance.sdks import LANGUAGES, PROGRAMS, driver_command
from sdk.conformance.stepping import run_step, until
from tests.conftest import MakeServer
from tests.interop.programs import prepare
from tests.support.releases import PREVIOUS, extract, packages_of, running_in
from tests.support.server import COMMAND

# `long`, because they build each client of that release
pytestmark = [pytest.mark.anyio, pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1200)]

RECORD = {"id": 2**53 - 1, "price": 19.9, "tiny": 1e-7, "text": "é <😀>", "parts": [None, {}]}
# The programs of python_forms.py, with their items.
FORMS = {"orders": ["a", "b", "c"], "deadline": ["a"], "approvals": ["Pay?"], "values": []}


@pytest.fixture(scope="module")
def old_tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    tree = packages_of(PREVIOUS, tmp_path_factory.mktemp("release"))
    extract(PREVIOUS, tree, "sdk", "tests")
    return tree


def old_driver_command(language: str, tree: Path) -> list[str]:
    if language == "python":
        return [*running_in(tree), *driver_command(language)]
    return prepare(replace(PROGRAMS[language], root=tree / "sdk"))


@asynccontextmanager
async def working(
    language: str, command: list[str], url: str, labels: list[str]
) -> AsyncIterator[Any]:
    """Run the forms, and append each of their steps to `labels`. Yields a worker for `calls`."""

    async def finish_steps(worker: Any) -> None:
        while True:
            attempt = await worker.event("try")
            labels.append(attempt.name)
            await attempt.finish(attempt.name.upper())

    driver = Driver(language, command)
    driver.deadline_s = 120
    driver.attach()
    try:
        client = await driver.connect(url)
        async with asyncio.TaskGroup() as group:
            steps = group.create_task(finish_steps(await client.work("forms", forms=True)))
            yield await client.work("calls")
            steps.cancel()
    finally:
        await driver.close_clients()
        driver.close()


async def suspend_tasks(client: mq9.Client, worker: Any) -> dict[str, str]:
    """Returns their ids. They wait in a fan-out, in a timeout, and for an approval, a signal and a subtask."""
    tasks = {"calls": await client.submit("calls", RECORD)}
    run = await worker.event("run")
    await run_step(run, "charge", RECORD, input=RECORD)
    await run.call("children", RECORD)
    await until(tasks["calls"], waiting_code="children")
    for program, items in FORMS.items():
        tasks[program] = await client.submit("forms", {"program": program, "items": items})
    await until(tasks["approvals"], state="input-required")
    for program in ("orders", "deadline", "values"):
        await until(tasks[program], waiting_code="signal")
    return {name: task.id for name, task in tasks.items()}


async def finish_tasks(client: mq9.Client, worker: Any, ids: dict[str, str]) -> dict[str, Any]:
    """Returns their results."""
    tasks = {name: client.task(task_id) for name, task_id in ids.items()}
    async with client.work("children", lambda record: record):
        run = await worker.event("run")
        # A step that ran again would wait for the suite, until the deadline.
        assert await run.step("charge", input=RECORD) == RECORD
        await run.finish(await run.call("children", RECORD))
    assert (await client.task_count("children")).total == 1

    await tasks["approvals"].answer(True)
    for program in ("orders", "deadline"):
        for item in FORMS[program]:
            await tasks[program].signal(item)
    for program in FORMS:
        await tasks[program].signal("end")
    results = {name: await task.result(timeout_s=60) for name, task in tasks.items()}
    assert not [name for name, task in tasks.items() if (await task.status()).warnings]
    return results


@pytest.mark.parametrize("language", LANGUAGES)
async def test_suspended_tasks_finish(
    language: str, old_tree: Path, start_server: MakeServer
) -> None:
    old, new = old_driver_command(language, old_tree), driver_command(language)
    old_steps: list[str] = []
    new_steps: list[str] = []
    server = start_server(command=[*running_in(old_tree), *COMMAND], embedding="none")
    async with mq9.connect(server.url) as client:
        for name in ("forms", "calls", "children"):
            await client.mailbox_create(name)
        async with working(language, old, server.url, old_steps) as worker:
            ids = await suspend_tasks(client, worker)

    server.command = COMMAND
    server.restart()
    async with (
        mq9.connect(server.url) as client,
        working(language, new, server.url, new_steps) as worker,
    ):
        results = await finish_tasks(client, worker, ids)
    assert sorted(old_steps) == [results.pop("values"), "a", "b"]
    assert new_steps == ["c"]
    assert sorted(results.pop("orders")) == [["a", "A"], ["b", "B"], ["c", "C"]]
    assert results == {"calls": RECORD, "deadline": ["a"], "approvals": [True]}
