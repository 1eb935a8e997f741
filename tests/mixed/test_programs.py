"""Random programs on one broker, while workers and the broker crash. The seed selects the programs and the crashes."""

import asyncio
from itertools import count
from random import Random

import pytest

import mq9
from mq9.client.runtime.background import call_on
from tests.cluster.load import pause
from tests.mixed.programs import (
    Interpreter,
    Job,
    Journal,
    Operation,
    attend,
    operations_of,
    random_program,
)
from tests.mixed.verdict import Kind, Verdict

LEASE_S = 1  # so the tasks of a crashed worker return soon


def crash(client):
    """Cut both connections of a worker, which then can neither store nor return anything."""
    for connection in (client._connection, client._reading.client._connection):
        if connection.loop is not None:
            call_on(connection.loop, connection.abort)


class Trial:
    """Two workers for both mailboxes. A new one replaces each that crashes."""

    def __init__(self, server, seed, programs):
        self.jobs = [
            Job(str(number), random_program(f"{seed} {number}")) for number in range(programs)
        ]
        self.agent = Interpreter(("agent", "helper"), "outbox", on_point=self._on_point)
        self.crashes = []
        self._server, self._rng = server, Random(seed)
        self._points, self._workers = count(), {}
        # Each operation has at least one point, so all these crashes happen.
        operations = sum(len(list(operations_of(job.program))) for job in self.jobs)
        victims = ["worker"] * (programs // 2) + ["broker"] * (1 + programs // 20)
        self._victims = dict(
            zip(self._rng.sample(range(operations), len(victims)), victims, strict=True)
        )
        self._restarts = asyncio.Queue()

    def _on_point(self):
        victim = self._victims.get(next(self._points))
        if victim == "broker" and self._server.running:
            self._server.kill()
            self._restarts.put_nowait(None)
        if victim == "worker" and self._workers:
            client = self._rng.choice(list(self._workers))
            crash(client)
            self._workers.pop(client).set()
        self.crashes += [victim] if victim else []

    async def _keep_broker(self):
        while True:
            await self._restarts.get()
            # blocks the event loop, so no worker connects or crashes meanwhile
            self._server.start()

    async def _keep_worker(self, concurrency):
        while True:
            client = await mq9.connect(
                self._server.url,
                reconnect_attempts=1000,
                reconnect_delay_s=0.05,
                connect_timeout_s=60,
            )
            try:
                for address in self.agent.addresses:
                    client.work(address, self.agent.work, ack_wait_s=LEASE_S, **concurrency).start()
                self._workers[client] = has_crashed = asyncio.Event()
                await has_crashed.wait()
            finally:
                await client.close()

    async def _call(self, client, job):
        while True:
            try:
                task = await client.submit("agent", job, msg_id=job.label)
                return await attend(task, job, self.agent.journal, Random(self._rng.random()))
            except mq9.UnavailableError:
                await pause(0.05)

    async def run(self):
        """Returns the violations."""
        verdict = Verdict()
        async with (
            mq9.connect(self._server.url, timeout_s=60) as client,
            asyncio.TaskGroup() as group,
        ):
            for address in (*self.agent.addresses, self.agent.outbox):
                await client.mailbox_create(address, retry_delay_s=0.01)
            keepers = [
                self._keep_broker(),
                self._keep_worker({}),
                self._keep_worker({"concurrency": 8}),
            ]
            keepers = list(map(group.create_task, keepers))
            await asyncio.gather(*(self._call(client, job) for job in self.jobs))
            sent = [
                message.value
                for message in await client.fetch("outbox", num_msgs=1000, max_wait_s=0)
            ]
            for keeper in keepers:
                keeper.cancel()
        for job in self.jobs:
            self.agent.journal.check(verdict, "agent", job, sent)
        return verdict.found


async def survive(server, seed, programs):
    trial = Trial(server, seed, programs)
    assert await trial.run() == {}
    assert {"worker", "broker"} <= set(trial.crashes)


@pytest.mark.anyio
async def test_programs_survive_crashes(server):
    await survive(server, seed=1, programs=8)


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("seed", range(2, 4))
async def test_more_programs_survive_crashes(server, seed):
    await survive(server, seed, programs=20)


@pytest.mark.long
@pytest.mark.anyio
@pytest.mark.parametrize("seed", range(4, 24))
async def test_many_programs_survive_crashes(server, seed):
    await survive(server, seed, programs=40)


STEP, ASK = Operation("step", 1), Operation("ask", 2)
MESSAGE = ["0", 1, "step 1 <a>"]


@pytest.mark.parametrize(
    ("table", "number", "value", "sent", "expected"),
    [
        ("answers", 2, "answer to 2 <b>", [MESSAGE], set()),
        ("answers", 2, "answer to 2 <c>", [MESSAGE], {Kind.LOST}),
        ("values", 2, "answer to 2 <c>", [MESSAGE], {Kind.WRONG}),
        ("subtasks", 2, "another", [MESSAGE], {Kind.REPEATED}),
        ("values", 1, "step 1 <a>", [], {Kind.LOST}),
        ("values", 1, "step 1 <a>", [MESSAGE, MESSAGE], {Kind.REPEATED}),
    ],
)
def test_checker(table, number, value, sent, expected):
    journal, verdict = Journal(), Verdict()
    journal.values["0", 1], journal.values["0", 2], journal.subtasks["0", 2] = (
        {"step 1 <a>"},
        {"answer to 2 <b>"},
        {"one"},
    )
    getattr(journal, table)["0", number].add(value)
    journal.check(verdict, "agent", Job("0", [STEP, ASK]), sent)
    assert {finding.kind for finding in verdict.found} == expected
