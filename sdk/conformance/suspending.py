"""Tasks that the client of one release suspends, and the client of a later release finishes.

The fixtures of test_stored_tasks.py replay these calls, and the programs of each driver that
`FORMS` names: change none of them.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Final

import mq9
from sdk.conformance.driver import Driver
from sdk.conformance.stepping import run_step, until

RECORD: Final = {
    "id": 2**53 - 1,
    "price": 19.9,
    "tiny": 1e-7,
    "text": "é <😀>",
    "parts": [None, {}],
}
# The programs of python_forms.py, with their items.
FORMS: Final = {"orders": ["a", "b", "c"], "deadline": ["a"], "approvals": ["Pay?"], "values": []}


class Scene:
    """The mailboxes of one language. `steps` has the label of each step that its forms have run."""

    def __init__(self, client: mq9.Client, language: str) -> None:
        self.steps: list[str] = []
        self._client, self._language = client, language
        self._forms = f"{language}.forms"
        self._calls = f"{language}.calls"
        self._children = f"{language}.children"

    @asynccontextmanager
    async def working(self, command: list[str], url: str, **credentials: Any) -> AsyncIterator[Any]:
        """Run the forms in a driver with this command. Yields its worker for the calls."""
        for name in (self._forms, self._calls, self._children):
            await self._client.mailbox_create(name, exist_ok=True)
        driver = Driver(self._language, command)
        driver.deadline_s = 120
        driver.attach()
        try:
            client = await driver.connect(url, **credentials)
            forms = await client.work(self._forms, forms=True)
            async with asyncio.TaskGroup() as group:
                steps = group.create_task(self._finish_steps(forms))
                yield await client.work(self._calls)
                steps.cancel()
        finally:
            await driver.close_clients()
            driver.close()

    async def _finish_steps(self, worker: Any) -> None:
        while True:
            attempt = await worker.event("try")
            self.steps.append(attempt.name)
            await attempt.finish(attempt.name.upper())

    async def suspend_tasks(self, worker: Any) -> dict[str, str]:
        """Returns their ids. They wait in a fan-out, in a timeout, and for an approval, a signal and a subtask."""
        tasks = {"calls": await self._client.submit(self._calls, RECORD)}
        run = await worker.event("run")
        await run_step(run, "charge", RECORD, input=RECORD)
        await run.call(self._children, RECORD)
        await until(tasks["calls"], waiting_code="children")
        for program, items in FORMS.items():
            payload = {"program": program, "items": items}
            tasks[program] = await self._client.submit(self._forms, payload)
        await until(tasks["approvals"], state="input-required")
        for program in ("orders", "deadline", "values"):
            await until(tasks[program], waiting_code="signal")
        return {name: task.id for name, task in tasks.items()}

    async def finish_tasks(self, worker: Any, ids: dict[str, str], old_steps: list[str]) -> None:
        """Check their results, and that none of the steps of the earlier release runs again."""
        tasks = {name: self._client.task(task_id) for name, task_id in ids.items()}
        async with self._client.work(self._children, lambda record: record):
            run = await worker.event("run")
            # A step that ran again would wait for the suite, until the deadline.
            assert await run.step("charge", input=RECORD) == RECORD
            await run.finish(await run.call(self._children, RECORD))
        assert (await self._client.task_count(self._children)).total == 1

        await tasks["approvals"].answer(True)
        for program in ("orders", "deadline"):
            for item in FORMS[program]:
                await tasks[program].signal(item)
        for program in FORMS:
            await tasks[program].signal("end")
        results = {name: await task.result(timeout_s=60) for name, task in tasks.items()}
        assert not [name for name, task in tasks.items() if (await task.status()).warnings]
        assert sorted(old_steps) == [results.pop("values"), "a", "b"]
        assert self.steps == ["c"]
        assert sorted(results.pop("orders")) == [["a", "A"], ["b", "B"], ["c", "C"]]
        assert results == {"calls": RECORD, "deadline": ["a"], "approvals": [True]}
