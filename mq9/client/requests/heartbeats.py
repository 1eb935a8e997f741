"""Keeps all agents of a client online with one timer and one KEEPALIVE. docs/design/liveness.md has the protocol.

The timer runs on the background thread, so the agents stay online while a function blocks the event loop of the program.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import Context
from dataclasses import dataclass
from typing import Final

from mq9.client.requests.commands import CommandClient
from mq9.client.requests.turns import Turns
from mq9.client.runtime.background import Signal, call_on
from mq9.errors import Mq9Error
from mq9.protocol.address import public_address

log = logging.getLogger("mq9.client")

HEARTBEAT_S: Final = 10  # after three missing heartbeats, DISCOVER does not return the agent


@dataclass(slots=True, eq=False)
class Instance:
    """A running agent."""

    name: str
    send_report: Callable[[CommandClient], Awaitable[None]]
    address: str = ""  # the public one of its mailbox
    # of the lease to which the broker has attached it; empty with an older broker
    lease_id: str = ""
    is_report_due: bool = False  # the broker may lack its latest report
    has_lost_workers: bool = False  # as its latest report says


class Heartbeats:
    """The lease of one client. Any thread can call the methods without `async`."""

    def __init__(self, client: CommandClient, loop: asyncio.AbstractEventLoop) -> None:
        """`client` belongs to `loop`."""
        self.lease_id = secrets.token_hex(16)
        self.interval_s: float = HEARTBEAT_S
        self._client = client
        self._loop = loop
        self._instances: dict[Instance, None] = {}
        self._reports: dict[Instance, asyncio.Task[None]] = {}  # in progress
        # running consumers with a function, by public address
        self._workers: Counter[str] = Counter()
        self._unserved: set[str] = set()  # own mailboxes whose last worker has ended with an error
        self._checks: set[asyncio.Task[None]] = set()  # of workers that have just ended
        self._turns = Turns(client.channel.connection)
        self._is_due = Signal()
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

    def replace_lease(self) -> None:
        """The lease may hold an instance that does not run. It lapses, and the others move with the next heartbeat."""
        self.lease_id = secrets.token_hex(16)

    def on_worker_started(self, mail_address: str) -> None:
        call_on(self._loop, self._count_worker, public_address(mail_address), 1)

    def on_worker_ended(self, mail_address: str, outcome: Callable[[], Awaitable[None]]) -> None:
        """Call it on the background thread. `outcome` raises the error that has ended the worker, if there is one."""
        address = public_address(mail_address)
        self._count_worker(address, -1)
        if address in self._client.own_mailboxes:
            self._checks.add(check := self._loop.create_task(self._check_outcome(address, outcome)))
            check.add_done_callback(self._checks.discard)

    async def _check_outcome(self, address: str, outcome: Callable[[], Awaitable[None]]) -> None:
        """A worker in `async with` raises no error in the program, so its agent continues."""
        try:
            await outcome()
        except Mq9Error:
            if address not in self._workers:
                self._unserved.add(address)
                self._is_due.set()

    def has_lost_workers(self, instance: Instance) -> bool:
        """Whether the agent must report that it is unavailable."""
        return instance.address in self._unserved

    def _count_worker(self, address: str, change: int) -> None:
        self._workers[address] += change
        if not self._workers[address]:
            del self._workers[address]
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
            # not in the trace of the first agent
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
        for instance in list(self._instances):
            is_reported = (
                not instance.is_report_due
                and instance.has_lost_workers == self.has_lost_workers(instance)
            )
            is_covered = is_reported and instance.lease_id == self.lease_id
            if not is_covered and instance not in self._reports:
                self._start_report(instance)

    async def _renew(self) -> None:
        lease_id = self.lease_id
        leased = [each for each in list(self._instances) if each.lease_id == lease_id]
        if not leased:
            return
        try:
            reply = await self._client.command(
                "AGENT.KEEPALIVE", fields={"lease": lease_id}, timeout_s=HEARTBEAT_S
            )
            count = reply.get("agents")  # absent if a shard has not replied
        except Mq9Error as failure:
            if failure.code != "UNKNOWN_COMMAND":
                log.warning(
                    "the heartbeat of %d agents has failed: %s; retrying", len(leased), failure
                )
                return
            count = 0  # an older broker
        if count is not None and count < sum(each in self._instances for each in leased):
            for instance in leased:
                instance.lease_id = ""

    def _start_report(self, instance: Instance) -> None:
        self._reports[instance] = asyncio.create_task(self._report(instance))
        self._reports[instance].add_done_callback(lambda _: self._reports.pop(instance))

    async def _report(self, instance: Instance) -> None:
        try:
            async with self._turns.take():
                await instance.send_report(self._client)
        except Mq9Error as failure:
            log.warning("agent %s: %s; retrying", instance.name, failure)
