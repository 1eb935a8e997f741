"""A round: all workloads run on new mailboxes and streams during some faults, and then their checkers read everything.

Rounds keep each check small, however long the run is, and show a loss within minutes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from broker_node.installed import FOLDERS
from tests.cluster.load import pause
from tests.mixed.cluster import Stuck, wait_until
from tests.mixed.history import PATIENCE_S, now
from tests.mixed.verdict import Kind, Verdict
from tests.mixed.workloads.base import Context, Workload
from tests.mixed.workloads.mailboxes import Federation, Pipeline, Schedules, Transfers
from tests.mixed.workloads.moving import Moving
from tests.mixed.workloads.protocols import Amqp, Http, Kafka
from tests.mixed.workloads.register import Register
from tests.mixed.workloads.steps import Steps
from tests.mixed.workloads.streams import Watch, WorkQueue
from tests.mixed.workloads.workers import FairKeys, Files, Groups, Tasks

WORKLOADS: Final[list[type[Workload]]] = [
    Pipeline,
    Transfers,
    Schedules,
    Federation,
    Tasks,
    Steps,
    Groups,
    Files,
    FairKeys,
    Moving,
    Watch,
    WorkQueue,
    *(each for each in (Amqp, Http, Kafka) if f"protocols.{each.__name__.lower()}" in FOLDERS),
]
if "protocols.mqtt" in FOLDERS:
    from tests.mixed.workloads.devices import Mqtt

    WORKLOADS.append(Mqtt)

RECHECK_S: Final = 2
ARRIVAL_S: Final = 120  # what is missing is lost if nothing else arrives for so long
SABOTAGED_ARRIVAL_S: Final = 15


class Load:
    """The workloads of one round."""

    def __init__(self, context: Context) -> None:
        self.context = context
        self.register = Register(context)
        self._workloads = [self.register, *(kind(context) for kind in WORKLOADS)]
        self._running: list[asyncio.Future[Any]] = []

    async def begin(self) -> None:
        await self._patiently("connect", self.context.clients.open)
        for workload in self._workloads:
            await self._patiently(f"prepare {type(workload).__name__}", workload.prepare)
        await self._run()

    async def _run(self) -> None:
        self._running = [self.context.clients.spawn(workload.run()) for workload in self._workloads]
        await self.progress()

    async def continue_after_restore(self, since_s: float) -> None:
        """The clients are closed, and the cluster has returned to a backup that began at this time."""
        for workload in self._workloads:
            workload.on_restored(since_s)
        await self._patiently("connect", self.context.clients.open)
        await self._run()

    async def progress(self) -> None:
        """Wait until one more operation of each kind is confirmed. Raises Stuck."""
        waiting = [
            (ledger, len(ledger)) for workload in self._workloads for ledger in workload.ledgers
        ]

        async def has_progressed() -> bool:
            waiting[:] = [(ledger, size) for ledger, size in waiting if len(ledger) == size]
            return not waiting

        try:
            await wait_until("a confirmation", has_progressed)
        except Stuck as failure:
            raise Stuck(
                f"{failure} of: {'; '.join(ledger.operation for ledger, _ in waiting)}"
            ) from None

    async def inspect(self) -> None:
        """Report the violations that are certain while the load continues."""
        for workload in self._workloads:
            self.context.history.accept(await self._judge(workload.inspect))

    async def end(self) -> None:
        """Stop sending, check everything, and close the clients."""
        self.context.ending.set()
        if (await asyncio.wait(self._running, timeout=PATIENCE_S))[1]:
            raise Stuck("the last requests of the round have no confirmation")
        await self.check(SABOTAGED_ARRIVAL_S if self.context.is_sabotaged else ARRIVAL_S)
        for workload in self._workloads:
            await self._patiently("retire", workload.retire)
        await self.context.clients.close()
        await self.context.unaware.close()

    async def check(self, arrival_s: float) -> None:
        """Report all violations. Wait for what is missing, as long as some of it arrives within `arrival_s`."""
        await self.inspect()
        history, open_checks = (
            self.context.history,
            [workload.check for workload in self._workloads],
        )
        fewest, end_s = None, 0.0
        while True:
            verdicts = [await self._judge(check) for check in open_checks]
            missing = sum(verdict.count(Kind.LOST) for verdict in verdicts)
            if fewest is None or missing < fewest:
                fewest, end_s = missing, now() + arrival_s
            is_over = not missing or now() >= end_s
            for verdict in verdicts:
                history.accept(verdict, Kind if is_over else set(Kind) - {Kind.LOST})
            if is_over:
                return
            open_checks = [
                check
                for check, verdict in zip(open_checks, verdicts, strict=True)
                if verdict.count(Kind.LOST)
            ]
            await pause(RECHECK_S)

    async def _judge(self, check: Callable[[Verdict], Awaitable[None]]) -> Verdict:
        verdict = Verdict()
        await self._patiently(check.__qualname__, partial(check, verdict))
        return verdict

    async def _patiently(self, what: str, step: Callable[[], Awaitable[None]]) -> None:
        """Repeat a step until none of its requests fails. Raises Stuck."""
        try:
            async with asyncio.timeout(PATIENCE_S):
                await self.context.history.insist(what, step)
        except TimeoutError:
            raise Stuck(f"no result after {PATIENCE_S:.0f} s: {what}") from None
