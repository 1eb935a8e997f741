"""Mailboxes, and the messages that a change in one mailbox causes in others: outputs, sessions, dead letters, schedules."""

import asyncio
import json
import time
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Final, NamedTuple

import mq9
from tests.mixed.history import now
from tests.mixed.verdict import Kind, Verdict
from tests.mixed.workloads.base import Context, Workload

LEASE_S: Final = 8


async def _lease(client: mq9.Client, address: str) -> list[mq9.Message]:
    return await client.fetch(
        address,
        group_name="g",
        deliver="earliest",
        num_msgs=1,
        max_wait_s=2,
        fence=True,
        ack_wait_s=LEASE_S,
    )


class Attempt(NamedTuple):
    """The payload of the outputs of one ACK."""

    input: int
    id: int


@dataclass
class Attempts:
    """What the workers know about their ACKs."""

    sent: set[Attempt] = field(default_factory=set)
    confirmed: dict[Attempt, float] = field(default_factory=dict)
    refused: set[Attempt] = field(default_factory=set)
    # perhaps, by a restore. The peer keeps their outputs
    undone: set[Attempt] = field(default_factory=set)

    def check(self, verdict: Verdict, inputs: list[int], outputs: dict[str, list[Attempt]]) -> None:
        """Each mailbox has one output for each input, and all outputs of an input are of one ACK."""
        stored = {attempt for found in outputs.values() for attempt in found}
        for address, found in outputs.items():
            verdict.once(address, inputs, [attempt.input for attempt in found])
            verdict.present(f"{address}, attempts", stored, found)
            done, have = {attempt.input for attempt in found}, set(found)
            false = (
                attempt
                for attempt in self.confirmed
                if attempt.input in done and attempt not in have
            )
            verdict.report(
                address,
                Kind.WRONG,
                "the ACK has succeeded, but the output is that of another one",
                false,
            )
            verdict.report(
                address, Kind.WRONG, "DELIVERY_LOST, but the output is stored", self.refused & have
            )
            verdict.report(
                address, Kind.WRONG, "an output without an input", done.difference(inputs)
            )


class Pipeline(Workload):
    """An ACK and its outputs, in two other mailboxes and in the other cluster, happen together and once."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._input, self._left, self._right, self._far = map(
            self.named, ("pipe.in", "pipe.left", "pipe.right", "pipe.far")
        )
        self._sent = self.ledger("send")
        self._attempts = Attempts()
        self._ids = count()

    async def prepare(self) -> None:
        await self.create(self._input, self._left, self._right)
        await self.create(self._far, client=self.clients.eu)

    async def run(self) -> None:
        for client in self.clients.us[1:]:
            self.clients.spawn(self._serve(client))
        await self.produce(
            self._sent,
            0.3,
            lambda number, key: self.clients.us[0].send(self._input, number, msg_id=key),
        )

    async def _serve(self, client: mq9.Client) -> None:
        async def process() -> None:
            for message in await _lease(client, self._input):
                await self._acknowledge(client, message)

        while True:
            await self.history.insist("ack with outputs", process)

    async def _acknowledge(self, client: mq9.Client, message: mq9.Message) -> None:
        attempt, begin_s = Attempt(message.value, next(self._ids)), now()
        self._attempts.sent.add(attempt)
        sends = [
            {"to": to, "payload": json.dumps(attempt)}
            for to in (self._left, self._right, f"{self._far}@eu")
        ]
        try:
            await client.ack(self._input, "g", message.msg_id, fence=message.fence, sends=sends)
        except mq9.DeliveryLost:
            self._attempts.refused.add(attempt)
            raise
        self._attempts.confirmed[attempt] = now()
        self.history.confirmed(
            "ack with outputs", begin_s, round=self.context.number, attempt=attempt
        )

    def on_restored(self, since_s: float) -> None:
        super().on_restored(since_s)
        attempts = self._attempts
        attempts.confirmed = {
            attempt: time_s for attempt, time_s in attempts.confirmed.items() if time_s < since_s
        }
        attempts.undone = attempts.sent.difference(attempts.confirmed)

    async def inspect(self, verdict: Verdict) -> None:
        await self.inspect_mailbox(verdict, self._input, self._sent)

    async def check(self, verdict: Verdict) -> None:
        outputs = {
            address: await self._outputs(address, self.clients.us[0])
            for address in (self._left, self._right)
        }
        foreign = self._attempts.undone.difference(*outputs.values())
        outputs[self._far] = [
            each for each in await self._outputs(self._far, self.clients.eu) if each not in foreign
        ]
        self._attempts.check(verdict, await self.numbers_in(self._input), outputs)

    async def _outputs(self, address: str, client: mq9.Client) -> list[Attempt]:
        return [Attempt(*json.loads(message.text)) for message in await self.read(address, client)]


class Transfers(Workload):
    """A message with a session is copied to it once. A worker rejects the message, which becomes one dead letter."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._input, self._session, self._dead = map(self.named, ("doomed", "session", "dead"))
        self._sent = self.ledger("send with a session")

    async def prepare(self) -> None:
        await self.create(self._session, self._dead)
        await self.create(self._input, dead_letter=self._dead)

    async def run(self) -> None:
        self.clients.spawn(self._serve(self.clients.us[0]))
        send = self.clients.us[2].send
        await self.produce(
            self._sent,
            0.7,
            lambda number, key: send(self._input, number, msg_id=key, session=self._session),
        )

    async def _serve(self, client: mq9.Client) -> None:
        async def reject() -> None:
            for message in await _lease(client, self._input):
                await client.ack(
                    self._input, "g", message.msg_id, fence=message.fence, outcome="dead"
                )

        while True:
            await self.history.insist("reject", reject)

    async def check(self, verdict: Verdict) -> None:
        found = {address: await self.numbers_in(address) for address in (self._session, self._dead)}
        # a SEND without a reply has both consequences, or none
        stored = sorted(set(self._sent).union(*found.values()))
        for address, numbers in found.items():
            verdict.once(address, stored, numbers)


class Schedules(Workload):
    """A schedule has one run for each second, also for the seconds in which no broker served it."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._schedules: dict[str, int | str] = {
            self.named("ticks.every"): 1,
            self.named("ticks.cron"): "* * * * * *",
        }
        self._begin_s = self._end_s = 0.0

    async def prepare(self) -> None:
        await self.create(*self._schedules)
        for address, when in self._schedules.items():
            await self.clients.us[0].schedule(address, when, "tick", missed="all")
        self._begin_s = time.time()

    async def run(self) -> None:
        await self.context.ending.wait()
        self._end_s = time.time()
        if self.context.is_sabotaged:
            for address in self._schedules:
                await self.clients.us[0].delete(address, (await self.read(address))[1].msg_id)

    async def check(self, verdict: Verdict) -> None:
        for address in self._schedules:
            due_ms = [int(message.headers["mq9-due"]) for message in await self.read(address)]
            seconds = [round((each - due_ms[0]) / 1000) for each in due_ms]
            verdict.once_in_order(address, range(int(self._end_s - self._begin_s) - 1), seconds)

    async def retire(self) -> None:
        for address in self._schedules:
            with suppress(mq9.NotFound):
                await self.clients.us[0].schedule_remove(address)


class Federation(Workload):
    """Messages to the other cluster and from it arrive once and in order."""

    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._far, self._near = self.named("far"), self.named("near")
        self._outgoing, self._incoming = (
            self.ledger("send to the peer"),
            self.ledger("send from the peer"),
        )
        self._arrived: dict[int, float] = {}  # when an inspection has seen each incoming message

    async def prepare(self) -> None:
        await self.create(self._near)
        await self.create(self._far, client=self.clients.eu)

    async def run(self) -> None:
        us, eu = self.clients.us[1], self.clients.eu
        await asyncio.gather(
            self.produce(
                self._outgoing,
                0.7,
                lambda number, key: us.send(f"{self._far}@eu", number, msg_id=key),
            ),
            self.produce(
                self._incoming,
                0.7,
                lambda number, key: eu.send(f"{self._near}@us", number, msg_id=key),
            ),
        )

    def on_restored(self, since_s: float) -> None:
        """A restored cluster loses the messages that it has received after its backup, whenever the peer has confirmed them."""
        self._arrived = {
            number: time_s for number, time_s in self._arrived.items() if time_s < since_s
        }
        self._incoming.times = {
            number: self._arrived.get(number, since_s) for number in self._incoming
        }
        super().on_restored(since_s)

    async def inspect(self, verdict: Verdict) -> None:
        found = await self.numbers_in(self._near)
        verdict.once_in_order(self._near, self._arrived, found)
        self._arrived = dict.fromkeys(found, now()) | self._arrived

    async def check(self, verdict: Verdict) -> None:
        verdict.once_in_order(self._near, self._incoming, await self.numbers_in(self._near))
        verdict.once_in_order(
            self._far, self._outgoing, await self.numbers_in(self._far, self.clients.eu)
        )
