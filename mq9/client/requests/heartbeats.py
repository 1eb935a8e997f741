"""Keeps all agents of a client online with one timer and one KEEPALIVE.

A REPORT attaches an instance to the client's lease. From then on, one KEEPALIVE renews all attached
instances. An instance reports again only if its status has changed, or if the lease does not cover
it. docs/design/liveness.md has the protocol.

The timer runs on the background thread, so the agents stay online while a function blocks the event
loop of the program. If the loop hangs although no function runs, its agents report that they are
unavailable.
"""

import asyncio
import logging
import math
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass
from typing import Final

from mq9.client.requests.commands import CommandClient
from mq9.client.requests.limiter import RequestLimiter
from mq9.client.runtime.background import Signal, call_on
from mq9.client.runtime.loop_probe import LoopProbe
from mq9.errors import Mq9Error
from mq9.protocol.address import public_address

log = logging.getLogger("mq9.client")

HEARTBEAT_S: Final = 10  # after three missing heartbeats, DISCOVER does not return the agent
HUNG_AFTER_S: Final = 3 * HEARTBEAT_S  # an event loop that does not run for so long hangs


@dataclass(slots=True, eq=False)
class Instance:
    """A running agent."""

    name: str
    send_report: Callable[[CommandClient], Awaitable[None]]
    address: str = ""  # the public address of its mailbox
    # The lease to which the broker has attached the instance. It is empty without one.
    lease_id: str = ""
    is_report_due: bool = False  # the broker may lack its latest report
    is_unavailable: bool = False  # as its latest report says
    loop: asyncio.AbstractEventLoop | None = None  # on which the program has started it


class Heartbeats:
    """The lease of one client. Any thread can call the methods without `async`."""

    def __init__(
        self, client: CommandClient, loop: asyncio.AbstractEventLoop, is_busy: Callable[[], bool]
    ) -> None:
        """`client` belongs to `loop`. `is_busy` says whether the program works on a message."""
        self.lease_id = secrets.token_hex(16)
        self.interval_s: float = HEARTBEAT_S
        self.hung_after_s: float = HUNG_AFTER_S
        self._client = client
        self._loop = loop
        self._instances: dict[Instance, None] = {}
        self._reports: dict[Instance, asyncio.Task[None]] = {}  # in progress
        # The number of running consumers with a function, by public address.
        self._workers: Counter[str] = Counter()
        self._worker_loops: dict[str, asyncio.AbstractEventLoop] = {}  # the same keys
        self._unserved: set[str] = set()  # own mailboxes whose last worker has ended with an error
        self._checks: set[asyncio.Task[None]] = set()  # of workers that have just ended
        self._limiter = RequestLimiter(client.channel.connection)
        self._is_due = Signal()
        self._is_busy = is_busy
        self._probe = LoopProbe(on_recovered=self._is_due.set)
        self._task: asyncio.Task[None] | None = None

    def add(self, instance: Instance) -> None:
        self._unserved.discard(instance.address)
        self._instances[instance] = None
        if self._task is None:
            call_on(self._loop, self._start)

    def remove(self, instance: Instance) -> None:
        self._instances.pop(instance, None)
        if (report := self._reports.get(instance)) is not None:
            call_on(self._loop, report.cancel)

    def report_soon(self, instance: Instance) -> None:
        """Send the report of an instance without waiting for the next heartbeat."""

        def start() -> None:
            if instance in self._instances and instance not in self._reports:
                Context().run(self._start_report, instance)

        instance.is_report_due = True
        call_on(self._loop, start)

    def replace_lease(self) -> None:
        """Begin a new lease, because the old one may hold an instance that does not run.

        The old lease lapses, and the running instances move with the next heartbeat.
        """
        self.lease_id = secrets.token_hex(16)

    def on_worker_started(self, mail_address: str) -> None:
        """Count a worker for a mailbox. Call this on the event loop of the worker."""
        address = public_address(mail_address)
        call_on(self._loop, self._add_worker, address, asyncio.get_running_loop())

    def _add_worker(self, address: str, loop: asyncio.AbstractEventLoop) -> None:
        self._worker_loops[address] = loop
        self._count_worker(address, 1)

    def on_worker_ended(self, mail_address: str, outcome: Callable[[], Awaitable[None]]) -> None:
        """Count a worker as ended. Call this on the background thread.

        `outcome` raises the error that has ended the worker, if there is one.
        """
        address = public_address(mail_address)
        self._count_worker(address, -1)
        if address in self._client.own_mailboxes:
            check = self._loop.create_task(self._check_outcome(address, outcome))
            self._checks.add(check)
            check.add_done_callback(self._checks.discard)

    async def _check_outcome(self, address: str, outcome: Callable[[], Awaitable[None]]) -> None:
        """Mark a mailbox as unserved if its last worker has ended with an error.

        A worker in `async with` raises no error in the program, so its agent would continue.
        """
        try:
            await outcome()
        except Mq9Error:
            if address not in self._workers:
                self._unserved.add(address)
                self._is_due.set()

    def cannot_work(self, instance: Instance) -> bool:
        """Whether the agent must report that it is unavailable."""
        return instance.address in self._unserved or self._loop_of(instance) in self._probe.hung

    def _loop_of(self, instance: Instance) -> asyncio.AbstractEventLoop:
        """Return the event loop that must run for the agent to take a message."""
        return self._worker_loops.get(instance.address) or instance.loop or self._loop

    def _count_worker(self, address: str, change: int) -> None:
        self._workers[address] += change
        if not self._workers[address]:
            del self._workers[address]
            self._worker_loops.pop(address, None)
        elif address in self._unserved:
            self._unserved.discard(address)
            self._is_due.set()

    def close(self) -> None:
        for instance in list(self._instances):
            self.remove(instance)
        call_on(self._loop, self._stop)

    def _start(self) -> None:
        if self._task is None:
            self._client.channel.connection.on_reconnect = self._is_due.set
            # A new context keeps the heartbeats out of the trace of the first agent.
            self._task = asyncio.create_task(self._run(), context=Context())

    def _stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        timer = self._loop.call_later(self.interval_s, self._is_due.set)
        while True:
            await self._is_due.wait()
            self._is_due.clear()
            timer.cancel()
            timer = self._loop.call_later(self.interval_s, self._is_due.set)
            await self.beat()

    async def beat(self) -> None:
        """Renew the lease, and start a REPORT for each instance that it does not cover."""
        await self._renew()
        self._unserved &= {each.address for each in list(self._instances)}
        # A function can block its loop for any time: then the agent is busy, and does not hang.
        patience_s = math.inf if self._is_busy() else self.hung_after_s
        self._probe.check({self._loop_of(each) for each in list(self._instances)}, patience_s)
        for instance in list(self._instances):
            is_reported = (
                not instance.is_report_due and instance.is_unavailable == self.cannot_work(instance)
            )
            is_covered = is_reported and instance.lease_id == self.lease_id
            if not is_covered and instance not in self._reports:
                self._start_report(instance)

    async def _renew(self) -> None:
        """Send KEEPALIVE. If the broker has lost an instance, make all of them report again."""
        lease_id = self.lease_id
        leased = [each for each in list(self._instances) if each.lease_id == lease_id]
        if not leased:
            return
        try:
            reply = await self._client.command(
                "AGENT.KEEPALIVE", fields={"lease": lease_id}, timeout_s=HEARTBEAT_S
            )
        except Mq9Error as failure:
            log.warning("the heartbeat of %d agents has failed: %s; retrying", len(leased), failure)
            return
        count = reply.get("agents")
        if count is None:  # A shard has not replied.
            return
        still_running = sum(each in self._instances for each in leased)
        if count < still_running:
            for instance in leased:
                instance.lease_id = ""

    def _start_report(self, instance: Instance) -> None:
        self._reports[instance] = asyncio.create_task(self._report(instance))
        self._reports[instance].add_done_callback(lambda _: self._reports.pop(instance))

    async def _report(self, instance: Instance) -> None:
        try:
            async with self._limiter.take():
                await instance.send_report(self._client)
        except Mq9Error as failure:
            log.warning("agent %s: %s; retrying", instance.name, failure)
