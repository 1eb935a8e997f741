"""Functions that `client.work` runs: for tasks, task groups, files and fair keys."""

import io
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count, pairwise
from random import Random
from typing import Any, Final

import mq9
from tests.cluster.load import pause
from tests.mixed.history import now
from tests.mixed.verdict import Kind, Verdict
from tests.mixed.workloads.base import Context, Ledger, Workload

GROUP_SIZE: Final = 4
KEYS: Final = "abc"
BURST: Final = 3  # messages of one fair key that wait at the same time


class Followed(Workload):
    """A caller submits work, and waits for each result in the background. `submitted` has the ids."""

    submitted: Ledger
    results: Ledger

    async def result(self, id: str) -> Any:  # noqa: A002  # the name in the client
        """Wait for the result of this work."""

    async def submit_and_follow(
        self, interval_s: float, submit: Callable[[int, str], Awaitable[Any]]
    ) -> None:
        async def send(number: int, key: str) -> str:
            submitted: str = (await submit(number, key)).id
            self.clients.spawn(self._follow(number, submitted))
            return submitted

        for number in self.submitted.keys() - self.results.keys():  # after a restore
            self.clients.spawn(self._follow(number, self.submitted[number]))
        await self.produce(self.submitted, interval_s, send)

    async def _follow(self, number: int, submitted: str) -> None:
        begin_s = now()
        self.confirm(
            self.results,
            number,
            begin_s,
            await self.history.insist(self.results.operation, partial(self.result, submitted)),
        )


class Tasks(Followed):
    """Each task completes once, with its own result, and its output is that of the same call of the function."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._input, self._output = self.named("tasks.in"), self.named("tasks.out")
        self.submitted, self.results = self.ledger("task submit"), self.ledger("task result")
        self._calls = count()

    async def prepare(self) -> None:
        await self.create(self._input, self._output)

    async def run(self) -> None:
        async def work(number: int, task: mq9.RunningTask) -> list[int]:
            result = [number, next(self._calls)]
            await task.save({"of": number})
            await pause(0.3)
            task.send(self._output, result)
            return result

        for client in self.clients.us[1:]:
            self.clients.spawn(client.work(self._input, work, concurrency=3))
        await self.submit_and_follow(
            0.7, lambda number, key: self.clients.us[0].submit(self._input, number, msg_id=key)
        )

    async def result(self, id: str) -> Any:  # noqa: A002  # see above
        return await self.clients.us[0].task(id).result(timeout_s=60)

    async def inspect(self, verdict: Verdict) -> None:
        await self.inspect_mailbox(verdict, self._input, self.submitted)

    async def check(self, verdict: Verdict) -> None:
        results = dict(self.results)
        outputs = [message.value for message in await self.read(self._output)]
        verdict.present(f"{self._input}, results", self.submitted, results)
        check_results(verdict, self._output, await self.numbers_in(self._input), results, outputs)
        for number in self.submitted.keys() & results.keys():
            task, completions, result = self.clients.us[0].task(self.submitted[number]), 0, None
            with suppress(mq9.NotFound):
                completions = [event.state async for event in task.events(follow=False)].count(
                    "completed"
                )
                result = (await task.status()).result
            verdict.once(f"{self._input}, completions", [number], [number] * completions)
            if completions and result != results[number]:
                verdict.report(
                    self._input, Kind.WRONG, "the result has changed", [(results[number], result)]
                )


def check_results(
    verdict: Verdict,
    subject: str,
    inputs: list[int],
    results: dict[int, Any],
    outputs: list[list[int]],
) -> None:
    """Results and outputs are the number of their task, and that of the call of the function."""
    verdict.once(subject, inputs, [number for number, _ in outputs])
    verdict.report(
        subject,
        Kind.WRONG,
        "an output without a task",
        {number for number, _ in outputs}.difference(inputs),
    )
    verdict.report(
        subject,
        Kind.WRONG,
        "the result of another task",
        (n for n, result in results.items() if result[0] != n),
    )
    others = (output for output in outputs if results.get(output[0], output) != output)
    verdict.report(subject, Kind.WRONG, "the output and the result are of different calls", others)


class Groups(Followed):
    """A task group has each of its tasks once, and the results in their order."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._input = self.named("groups")
        self.submitted, self.results = self.ledger("group submit"), self.ledger("group results")

    @staticmethod
    def _items(number: int) -> list[str]:
        return [f"g{number}-{index}" for index in range(GROUP_SIZE)]

    async def prepare(self) -> None:
        await self.create(self._input)

    async def run(self) -> None:
        async def work(item: str) -> str:
            await pause(0.2)
            return item.upper()

        self.clients.spawn(self.clients.us[2].work(self._input, work, concurrency=2))
        submit = self.clients.us[1].submit_many
        await self.submit_and_follow(
            2.5, lambda number, key: submit(self._input, self._items(number), msg_id=key)
        )

    async def result(self, id: str) -> Any:  # noqa: A002  # see above
        return await self.clients.us[1].task_group(id).results(timeout_s=60)

    async def inspect(self, verdict: Verdict) -> None:
        expected = [item for number in self.submitted for item in self._items(number)]
        verdict.once(
            self._input, expected, [message.value for message in await self.read(self._input)]
        )

    async def check(self, verdict: Verdict) -> None:
        verdict.present(f"{self._input}, results", self.submitted, self.results)
        wrong = (
            got
            for number, got in self.results.items()
            if got != [item.upper() for item in self._items(number)]
        )
        verdict.report(self._input, Kind.WRONG, "other results than those of its tasks", wrong)
        completed = []
        for number, group in self.submitted.items():
            with suppress(mq9.NotFound):
                if (await self.clients.us[0].task_group(group).status()).states == {
                    "completed": GROUP_SIZE
                }:
                    completed.append(number)
        verdict.present(f"{self._input}, completed groups", self.submitted, completed)


class Files(Workload):
    """A file arrives whole: as a message and, passed on by a worker, as the result of a task."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._kept, self._work = self.named("files.kept"), self.named("files.work")
        self._sent = self.ledger("file send")  # the id of its task, or None

    @staticmethod
    def _content(number: int) -> bytes:
        return Random(number).randbytes(2_300_000 if number % 10 == 1 else 300_000)

    async def prepare(self) -> None:
        await self.create(self._kept, self._work)

    async def run(self) -> None:
        async def work(data: bytes) -> io.BytesIO:
            return io.BytesIO(data[::-1])

        self.clients.spawn(self.clients.us[1].work(self._work, work))
        await self.produce(self._sent, 3, self._send)
        if self.context.is_sabotaged:  # the last file may be a task
            await self._send(0, "again")

    async def _send(self, number: int, key: str) -> str | None:
        client, file = self.clients.us[2], io.BytesIO(self._content(number))
        if number % 3 == 1:
            return (await client.submit(self._work, file, msg_id=key)).id
        await client.send(self._kept, file, msg_id=key, headers={"number": str(number)})
        return None

    async def check(self, verdict: Verdict) -> None:
        messages = [
            (int(message.headers["number"]), message) for message in await self.read(self._kept)
        ]
        contents: list[tuple[int, bytes]] = []
        for number, message in messages:
            with suppress(mq9.NotFound):
                contents.append((number, b"".join([part async for part in message.open()])))
        for number, task in self._sent.items():
            with suppress(mq9.NotFound, mq9.TaskFailed):
                if task is not None and (await self.clients.us[0].task(task).status()).has_ended:
                    contents.append((number, (await self.clients.us[0].task(task).result())[::-1]))
        verdict.once(self._kept, [*self._sent, *dict(messages)], [number for number, _ in contents])
        verdict.report(
            self._kept,
            Kind.WRONG,
            "other bytes",
            (n for n, content in contents if content != self._content(n)),
        )

    async def retire(self) -> None:
        """Otherwise each broker would store hundreds of megabytes after an hour."""
        self._sent.forget(0)
        for address in (self._kept, self._work):
            with suppress(mq9.NotFound):
                await self.clients.us[0].mailbox_remove(address)


@dataclass
class Call:
    """One call of the function for a message with a fair key."""

    worker: int
    key: str
    number: int
    begin_s: float
    end_s: float = math.inf


def check_key_limits(verdict: Verdict, subject: str, calls: list[Call]) -> None:
    """A message of a key begins only when the one before it is acknowledged. `calls` are in the order of their beginnings.

    A worker that has lost its lease does not know that at once. So its call can overlap with later ones of another worker.
    """
    for key in {call.key for call in calls}:
        own = [call for call in calls if call.key == key]
        verdict.in_order(subject, [call.number for call in own])
        begins: dict[int, float] = {}
        ends: dict[int, float] = {}
        for call in own:
            begins.setdefault(call.number, call.begin_s)
            ends[call.number] = min(call.end_s, ends.get(call.number, math.inf))
        verdict.report(
            subject,
            Kind.WRONG,
            "two messages of a key at once",
            ((a, b) for a, b in pairwise(begins) if begins[b] < ends[a]),
        )
        for worker in {call.worker for call in own}:
            numbers = [call.number for call in own if call.worker == worker]
            verdict.report(
                subject,
                Kind.REPEATED,
                "delivered after a later one",
                (b for a, b in pairwise(numbers) if b < a),
            )


class FairKeys(Workload):
    """With `key_limit=1`, the messages of a key are processed one at a time, and in order."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._input = self.named("fair")
        self._sent = self.ledger("fair key send")
        # a new list begins after a restore, which repeats messages
        self._calls: list[list[Call]] = []

    async def prepare(self) -> None:
        await self.create(self._input, key_limit=0 if self.context.is_sabotaged else 1)

    async def run(self) -> None:
        self._calls.append([])
        for worker in (1, 2):
            self.clients.spawn(
                self.clients.us[worker].work(self._input, self._function(worker), concurrency=BURST)
            )
        await self.produce(self._sent, 1.5, self._send)

    def _function(self, worker: int) -> Callable[[mq9.Message], Awaitable[None]]:
        async def work(message: mq9.Message) -> None:
            key, number = message.value
            self.received(self._input, [worker, key, number])
            self._calls[-1].append(call := Call(worker, key, number, now()))
            try:
                await pause(0.15)
            finally:
                call.end_s = now()

        return work

    async def _send(self, burst: int, id_prefix: str) -> None:
        key = KEYS[burst % len(KEYS)]
        for number in range(BURST * burst, BURST * (burst + 1)):
            await self.clients.us[0].send(
                self._input, [key, number], fair_key=key, msg_id=f"{id_prefix}-{number}"
            )

    async def check(self, verdict: Verdict) -> None:
        expected = [BURST * burst + index for burst in self._sent for index in range(BURST)]
        verdict.present(
            self._input, expected, [call.number for calls in self._calls for call in calls]
        )
        for calls in self._calls:
            check_key_limits(verdict, self._input, calls)
