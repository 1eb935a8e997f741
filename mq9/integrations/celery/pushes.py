"""The window of a reader.

While tasks arrive one by one, it saves the FETCH, the ACK and the commit for each of them.

An acknowledgement is sent at once, but has no reply. One ACK confirms all those of CONFIRM_S. If it
fails, or the window is lost, the reader sends each of them again as a request. All of this runs on
the background thread.
"""

import asyncio
from collections.abc import Callable

from mq9.client.consumers.acks import CONFIRM_S
from mq9.client.consumers.leases import Lease
from mq9.client.consumers.window import Window
from mq9.client.requests.channel import Batch
from mq9.errors import Mq9Error
from mq9.integrations.celery.link import Link


class Pushes:
    """Receives the messages of one mailbox through a push window, and reports their outcomes.

    `repeat` is called for each acknowledgement that may have been lost.
    """

    def __init__(
        self, link: Link, address: str, group: str, size: int, repeat: Callable[[Lease, int], None]
    ) -> None:
        self.is_running = True
        self.ended = asyncio.Event()  # the reader has all messages
        self._link, self._address, self._group, self._size, self._repeat = (
            link,
            address,
            group,
            size,
            repeat,
        )
        self._window = Window(
            link.client, address, group, link.target.lease_s, size, self._on_messages
        )
        self.wake = self._window.wake
        self._others: int | None = None
        self._arrived: list[Batch] = []
        self._open: set[bytes] = set()  # the subjects of the messages without an outcome
        self._unconfirmed: list[tuple[Lease, int]] = []
        self._confirming: asyncio.Task[None] | None = None

    def _on_messages(self, batches: list[Batch]) -> None:
        self._arrived += batches
        self._open.update(subject for _, subject in batches if subject)
        self.wake()

    async def next(self, others: int) -> list[Batch]:
        """Wait for messages, or for `wake`.

        `others` is the part of the size that is not for the window; with all, it ends.
        """
        if (
            others < self._size
            and others != self._others
            and (self._others is None or self._window.is_open)
        ):
            self._others = others
            self._window.open(0, others)
        if others < self._size and self._window.is_open:
            await self._window.wait(self._link.target.lease_s)
        else:
            self.is_running = False
            if self._confirming is not None:
                self._confirming.cancel()
            await self._window.close()
            self._window.forget()
            for each in self._unconfirmed:
                self._repeat(*each)
        arrived, self._arrived = self._arrived, []
        return arrived

    def report(self, lease: Lease, msg_id: int, outcome: str) -> bool:
        """Report an outcome through the window. Returns False if it needs a request instead."""
        if lease.outcome not in self._open:
            self.wake()  # there is more capacity
            return False
        self._open.remove(lease.outcome)
        if outcome != "done" or not self._window.is_open:
            return False
        self._link.client.channel.report_outcomes([lease.outcome])
        self._unconfirmed.append((lease, msg_id))
        if self._confirming is None or self._confirming.done():
            self._confirming = self._link.spawn(self._confirm())
        return True

    async def _confirm(self) -> None:
        while self._unconfirmed:
            await asyncio.sleep(CONFIRM_S)  # collects more
            # the ids may now belong to another mailbox with this address
            if not self._window.is_open:
                return
            batch = self._unconfirmed.copy()
            try:
                await self._link.client.ack(
                    self._address, self._group, [msg_id for _, msg_id in batch]
                )
            except Mq9Error:
                for each in batch:
                    self._repeat(*each)
            # a broker that has restarted replies too, but may know nothing of these deliveries
            if self._window.is_open:
                del self._unconfirmed[: len(batch)]
