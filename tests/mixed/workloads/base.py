"""What all workloads have in common: numbered operations, the record of their confirmations, and the steps of a round."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Any, Final

import mq9
from tests.mixed.clients import Clients
from tests.mixed.cluster import MixedCluster
from tests.mixed.history import History, now
from tests.mixed.verdict import Verdict

STREAM: Final = {"duplicate_window": 86_400}  # settings of all streams

# gets the number of an operation, and its idempotency id
Send = Callable[[int, str], Awaitable[Any]]


@dataclass
class Context:
    """What the workloads of a round share."""

    number: int  # of the round. It ends the names of its mailboxes, streams and topics
    cluster: MixedCluster
    clients: Clients
    unaware: Clients  # these stay connected during a restore
    history: History
    is_sabotaged: bool  # the workloads break their own promises, which their checkers must notice
    load: float = 1.0  # multiplies the rates of all senders
    ending: asyncio.Event = field(default_factory=asyncio.Event)


class Ledger(dict[int, Any]):
    """The replies to the confirmed operations of one kind, by their numbers."""

    def __init__(self, operation: str) -> None:
        super().__init__()
        self.operation = operation
        self.numbers = count()
        self.times: dict[int, float] = {}

    def add(self, number: int, reply: object = None) -> None:
        self.setdefault(number, reply)
        self.times.setdefault(number, now())

    def forget(self, since_s: float) -> None:
        """The operations that were confirmed since then may have happened or not."""
        for number in [number for number, time_s in self.times.items() if time_s >= since_s]:
            del self[number], self.times[number]


class Workload:
    """One feature under load, and its checker.

    A round calls `prepare` once, then `run`, `inspect` after each fault, `check` when `run` has returned, and `retire`. A restore
    cancels `run`, and calls `on_restored` and `run` again. At the end of all rounds, `inspect` and `check` are called once more.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.cluster, self.clients, self.history = context.cluster, context.clients, context.history
        self.ledgers: list[Ledger] = []

    async def prepare(self) -> None:
        """Create mailboxes and streams. After an error, it is called again."""

    async def run(self) -> None:
        """Start the workers, and send until the round ends."""

    async def inspect(self, verdict: Verdict) -> None:
        """Report what is certain at once, while the load continues."""

    async def check(self, verdict: Verdict) -> None:
        """Report the rest. Only what is lost may still arrive: then the round calls this method again."""

    async def retire(self) -> None:
        """Remove what would slow later rounds down."""

    def on_restored(self, since_s: float) -> None:
        """The cluster has returned to a backup that began at this time."""
        for ledger in self.ledgers:
            ledger.forget(since_s)

    # --- For subclasses -------------------------------------------------------------------------------------------

    def named(self, name: str) -> str:
        return f"{name}{self.context.number}"

    def ledger(self, operation: str) -> Ledger:
        self.ledgers.append(Ledger(operation))
        return self.ledgers[-1]

    def confirm(self, ledger: Ledger, number: int, begin_s: float, reply: object = None) -> None:
        ledger.add(number, reply)
        self.history.confirmed(ledger.operation, begin_s, round=self.context.number, number=number)

    def received(self, where: str, value: object) -> None:
        self.history.record("received", round=self.context.number, where=where, value=value)

    async def create(
        self, *addresses: str, client: mq9.Client | None = None, **settings: Any
    ) -> None:
        """The checkers read acknowledged messages, so a full disk must not remove them."""
        for address in addresses:
            await (client or self.clients.us[0]).mailbox_create(
                address, exist_ok=True, retention="forever", **settings
            )

    async def ticks(self, interval_s: float) -> AsyncIterator[int]:
        """Counts until the round ends, with a pause after each tick."""
        for tick in count():
            if self.context.ending.is_set():
                return
            yield tick
            ending = asyncio.ensure_future(self.context.ending.wait())
            try:
                await asyncio.wait([ending], timeout=interval_s / self.context.load)
            finally:
                ending.cancel()

    async def produce(self, ledger: Ledger, interval_s: float, send: Send) -> None:
        """One operation after the other. Each one is repeated until it is confirmed."""
        async for _ in self.ticks(interval_s):
            number, begin_s = next(ledger.numbers), now()
            reply = await self.history.insist(
                ledger.operation, partial(send, number, f"id{number}")
            )
            self.confirm(ledger, number, begin_s, reply)
        if self.context.is_sabotaged:
            await self.history.insist(ledger.operation, partial(send, max(ledger), "another"))

    async def read(self, address: str, client: mq9.Client | None = None) -> list[mq9.Message]:
        """All messages of a mailbox. One that does not exist has lost them all."""
        found: list[mq9.Message] = []
        fetch = partial(
            (client or self.clients.us[0]).fetch,
            address,
            deliver="from_id",
            num_msgs=1000,
            max_wait_s=0,
        )
        try:
            while page := await fetch(from_id=found[-1].msg_id + 1 if found else 1):
                found += page
        except mq9.NotFound:
            return []
        return found

    async def numbers_in(self, address: str, client: mq9.Client | None = None) -> list[int]:
        return [int(message.text) for message in await self.read(address, client)]

    async def inspect_mailbox(self, verdict: Verdict, address: str, ledger: Ledger) -> None:
        """The mailbox has everything that was confirmed before this call, once and in order."""
        expected = list(ledger)
        verdict.once_in_order(address, expected, await self.numbers_in(address))
