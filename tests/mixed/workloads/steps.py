"""Agents with steps: random programs, whose promises programs.py checks."""

from random import Random
from typing import Any

from tests.mixed.programs import Interpreter, Job, Journal, attend, random_program
from tests.mixed.verdict import Verdict
from tests.mixed.workloads.base import Context
from tests.mixed.workloads.workers import Followed


class Steps(Followed):
    """Each task completes, no stored step runs again, and each answer and signal reaches its own call."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._agent = Interpreter(
            (self.named("steps.in"), self.named("steps.helper")), self.named("steps.out")
        )
        self.submitted, self.results = self.ledger("program submit"), self.ledger("program result")
        self._jobs: dict[str, Job] = {}  # by the id of the task
        self._first_checked = 0

    def _job(self, number: int) -> Job:
        return Job(str(number), random_program(f"{self.context.number} {number}"))

    async def prepare(self) -> None:
        await self.create(*self._agent.addresses, retry_delay_s=0.2)
        await self.create(self._agent.outbox)

    async def run(self) -> None:
        for client in self.clients.us[1:]:
            for address in self._agent.addresses:
                self.clients.spawn(client.work(address, self._agent.work))
        await self.submit_and_follow(2, self._submit)

    async def _submit(self, number: int, key: str) -> Any:
        task = await self.clients.us[0].submit(
            self._agent.addresses[0], job := self._job(number), msg_id=key
        )
        self._jobs[task.id] = job
        return task

    async def result(self, id: str) -> Any:  # noqa: A002  # the name in the client
        return await attend(
            self.clients.us[0].task(id), self._jobs[id], self._agent.journal, Random(id)
        )

    def on_restored(self, since_s: float) -> None:
        """Earlier tasks must still complete, but they repeat the steps that the backup does not have."""
        super().on_restored(since_s)
        self._first_checked = next(self.submitted.numbers)
        self._agent.journal = Journal()

    async def check(self, verdict: Verdict) -> None:
        address, completed = self._agent.addresses[0], list(self.results)
        verdict.present(f"{address}, results", self.submitted, completed)
        sent = [message.value for message in await self.read(self._agent.outbox)]
        for number in completed:
            if number >= self._first_checked:
                self._agent.journal.check(verdict, address, self._job(number), sent)
