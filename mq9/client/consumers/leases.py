"""Keeps the leases of the messages that a program works on.

The broker leases the messages of one FETCH together, and gives them a fencing token. Until the
program has finished them, the keeper renews the lease after a third of its time or RENEW_AFTER_S,
whichever is shorter. It also renews at the first check after a reconnect, because the broker waits
only a few seconds for a worker without a connection. If the broker has given a message to another
worker meanwhile, the keeper reports it as lost.

The keeper runs on the background thread, so it also renews leases while the program blocks its
event loop.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Final

from mq9.client.requests.commands import CommandClient
from mq9.common.config.limits import RECONNECT_S
from mq9.errors import DeliveryLost, Mq9Error, NotFound, TaskEnded

log = logging.getLogger("mq9.client")

TICK_S: Final = 0.5  # between two checks, or less for short leases
RENEW_TIMEOUT_S: Final = 3.0  # a renewal that takes longer is repeated with the next check
# A lease is renewed at least this often. A report of the function moves the lease to the program's
# connection, and if that one breaks, the broker waits only RECONNECT_S.
RENEW_AFTER_S: Final = RECONNECT_S / 2
# About this many finished leases may wait for the next check. Thousands would start the garbage
# collector.
FINISHED_MAX: Final = 64


class Lease:
    """The messages of one FETCH, or of one renewal: they share a fencing token, and an end."""

    __slots__ = (
        "arrived_s",
        "end_s",
        "fence",
        "generation",
        "group_name",
        "length_s",
        "mail_address",
        "on_lost",
        "outcome",
        "program",
        "unfinished",
    )

    def __init__(
        self,
        mail_address: str,
        group_name: str,
        length_s: float,
        on_lost: Callable[[int, Mq9Error], None],
    ) -> None:
        """`on_lost` gets the id of each message that the program must give up, and the reason."""
        self.mail_address = mail_address
        self.group_name = group_name
        self.length_s = length_s
        self.on_lost = on_lost
        self.fence = ""
        # For a message of a window, which has a lease of its own: the subject that acknowledges it.
        # Empty for the messages of a FETCH.
        self.outcome = b""
        self.arrived_s = 0.0  # when a `Consumer` has got the messages; `receive` leaves it at 0
        self.end_s = 0.0
        self.generation = 0  # of the link that holds the lease
        # The ids of the messages that the program still works on, as an ordered set.
        self.unfinished: dict[int, None] = {}
        # The event loop on which the program works, if the end of that loop also ends the work.
        self.program: asyncio.AbstractEventLoop | None = None

    def is_abandoned(self) -> bool:
        """Return whether the program has closed its event loop without ending the work."""
        return self.program is not None and self.program.is_closed()

    def begin(self, fence: str, now_s: float, generation: int) -> None:
        """Record that the broker has started or renewed the lease at about `now_s`.

        If that was much earlier, the next renewal finds out.
        """
        self.fence, self.end_s, self.generation = fence, now_s + self.length_s, generation

    def is_due(self, generation: int, now_s: float) -> bool:
        """Return whether the client should renew the lease now."""
        if self.generation != generation:
            return True
        renewed_s = self.end_s - self.length_s
        return now_s - renewed_s > min(self.length_s / 3, RENEW_AFTER_S)


class LeaseKeeper:
    """Renews leases while there are any. It belongs to one client."""

    def __init__(self, client: CommandClient) -> None:
        self._client = client
        self._leases: dict[Lease, None] = {}
        self._forget_at = FINISHED_MAX  # with so many leases, `keep` drops the finished ones
        self._task: asyncio.Task[None] | None = None

    def keep(self, lease: Lease) -> None:
        """Renew the lease until none of its messages is unfinished."""
        if len(self._leases) >= self._forget_at:
            self._forget_finished()
        self._leases[lease] = None
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run())

    def has_unfinished(self) -> bool:
        """Whether the program works on a message."""
        return any(lease.unfinished and not lease.is_abandoned() for lease in self._leases)

    def close(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        while self._leases:
            shortest_s = min(lease.length_s for lease in self._leases)
            await asyncio.sleep(min(TICK_S, shortest_s / 6))
            self._forget_finished()
            due = [
                lease
                for lease in self._leases
                if lease.is_due(self._client.generation, time.monotonic())
            ]
            await asyncio.gather(*map(self._renew, due))

    def _forget_finished(self) -> None:
        self._leases = {
            lease: None for lease in self._leases if lease.unfinished and not lease.is_abandoned()
        }
        self._forget_at = 2 * len(self._leases) + FINISHED_MAX

    async def _renew(self, lease: Lease) -> None:
        """Renew a lease through its first unfinished message.

        If that message is lost, report it, and try the next one.
        """
        # Take a copy, because the program changes the dict in its own thread.
        while unfinished := list(lease.unfinished):
            msg_id = unfinished[0]
            generation, now_s = self._client.generation, time.monotonic()
            try:
                await self._client.ack(
                    lease.mail_address,
                    lease.group_name,
                    msg_id,
                    timeout_s=RENEW_TIMEOUT_S,
                    outcome="working",
                    fence=lease.fence,
                    ack_wait_s=lease.length_s,
                )
            except (DeliveryLost, NotFound, TaskEnded) as failure:
                # The program may have finished the message meanwhile. All values are None, so one
                # `pop` with another default tests and removes, without a race between the threads.
                was_unfinished = lease.unfinished.pop(msg_id, msg_id) is None
                if was_unfinished:
                    lease.on_lost(msg_id, failure)
            except Mq9Error as failure:
                log.debug(
                    "cannot renew the lease of message %d of %s: %s",
                    msg_id,
                    lease.mail_address,
                    failure,
                )
                return
            else:
                lease.begin(lease.fence, now_s, generation)
                return
