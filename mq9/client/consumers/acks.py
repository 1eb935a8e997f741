"""Acknowledges the handled messages of one consumer, in one of two ways.

A *batch* is an ACK request with a reply. The messages that are handled within ACK_DELAY_S share a
request and an fsync. While the broker is not available, they wait, and the consumer stops fetching
when too many of them wait (inflight.py).

A *report* needs no request. A message that has arrived through a window has its own subject for
this, so its acknowledgement is published at once, and has no reply. The sender later *confirms* its
reports with one ACK request: after CONFIRM_S, or when there are many. A confirmation counts only on
the link that carried the reports. After a reconnect, they are sent again as a batch.

All of this runs on the background thread, except `wake`. So finished messages are acknowledged even
if the next one blocks the event loop of the program.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import Final

from mq9.client.consumers.inflight import InflightMessages
from mq9.client.consumers.leases import Lease
from mq9.client.data.message import ACKNOWLEDGED, Message
from mq9.client.requests.commands import CommandClient
from mq9.client.runtime.background import Signal, wake_on
from mq9.client.transport.retry import backoff_s
from mq9.errors import DeliveryLost, Mq9Error, error
from mq9.protocol.address import public_address

log = logging.getLogger("mq9.client")

ACK_DELAY_S: Final = 0.01
CONFIRM_S: Final = 0.5
REPORTED_MAX: Final = 200  # acknowledgements that are not confirmed


class AckSender:
    """Sends the acknowledgements of one consumer, and wakes the callers of `wait`."""

    def __init__(
        self,
        client: CommandClient,
        mail_address: str,
        group_name: str,
        inflight: InflightMessages,
        on_capacity: Callable[[], None],
    ) -> None:
        """`on_capacity` is called when the consumer may fetch more messages."""
        self._mail_address = mail_address
        self._group_name = group_name
        self._client = client
        self._inflight = inflight
        self._on_capacity = on_capacity
        self._has_work = Signal()
        self._is_idle = False  # `run` waits for work
        self._is_woken = False  # a call of `_on_woken` is on its way
        self._waiters: dict[int, asyncio.Future[bool]] = {}  # by message
        # The batches without a final reply. They are repeated unchanged, because the broker
        # recognizes only the same batch again (requests/ack_ids.py).
        self._unanswered: list[tuple[Lease, list[Message]]] = []
        self._report_generation = 0  # the link that has carried the unconfirmed reports
        self._confirm_timer: asyncio.TimerHandle | None = None  # set while reports are unconfirmed

    def wake(self, loop: asyncio.AbstractEventLoop) -> None:
        """Announce a handled message, from any thread. `loop` is the background thread's loop."""
        if not self._is_woken:
            self._is_woken = True
            wake_on(loop, self._on_woken)

    def _on_woken(self) -> None:
        """Report at once if possible. This shortcut saves waking the task of `run`."""
        self._is_woken = False
        if not (self._is_idle and self._report()):
            self._has_work.set()

    async def wait(self, msg_id: int) -> bool:
        """Wait until a handled message is acknowledged. Returns False if another worker gets it."""
        waiter = self._waiters.setdefault(msg_id, asyncio.get_running_loop().create_future())
        return await asyncio.shield(waiter)

    async def run(self) -> None:
        """Send acknowledgements until this task is cancelled."""
        pauses_s = backoff_s()
        while True:
            self._is_idle = True
            try:
                await self._has_work.wait()
            finally:
                self._is_idle = False
            self._has_work.clear()
            try:
                may_report = True
                if self._must_confirm():
                    may_report = await self._confirm()
                if may_report and self._report():
                    continue
                # Some messages need a request. Wait a moment, so that more can share it.
                await asyncio.sleep(ACK_DELAY_S)
                if self._must_confirm():
                    await self._confirm()
                while await self._send_batch():
                    if self._report():
                        break
                pauses_s = backoff_s()
            except Mq9Error as failure:
                log.warning("cannot acknowledge messages: %s; retrying", failure)
                await asyncio.sleep(next(pauses_s))
                self._has_work.set()

    async def finish(self) -> None:
        """Acknowledge all handled messages. If that fails, the broker delivers them again."""
        try:
            async with asyncio.timeout(self._client.timeout_s):
                await self._confirm()
                while await self._send_batch():
                    pass
        except (TimeoutError, Mq9Error) as failure:
            address = public_address(self._mail_address)
            log.warning(
                "the last acknowledgements for %s have no reply, so messages may come again: %r",
                address,
                failure,
            )
        self._resolve(
            list(self._waiters),
            error("UNAVAILABLE", reason="the consumer ended before the acknowledgement"),
        )

    def _report(self) -> bool:
        """Report the handled messages of windows. Returns True if no other work remains."""
        if self._must_confirm() or self._unanswered:
            return False
        self._report_generation = self._client.generation
        messages, outcomes, has_others = self._inflight.reportable(self._waiters)
        if messages:
            if not self._client.channel.report_outcomes(outcomes):
                return False
            self._inflight.on_reported(*messages)
            if self._confirm_timer is None:
                self._confirm_timer = asyncio.get_running_loop().call_later(
                    CONFIRM_S, self._has_work.set
                )
        self._on_capacity()
        return not has_others

    def _must_confirm(self) -> bool:
        """Return whether reports need confirmation now: they are old, many, or perhaps lost."""
        if self._confirm_timer is None:
            return False
        is_due = self._confirm_timer.when() <= asyncio.get_running_loop().time()
        return (
            is_due
            or self._inflight.confirmable_count >= REPORTED_MAX
            or self._report_generation != self._client.generation
        )

    async def _confirm(self) -> bool:
        """Wait until the reports are durable.

        Returns False if they are pending again, for example because the link has changed.
        """
        if self._confirm_timer is not None:
            self._confirm_timer.cancel()
            self._confirm_timer = None
        messages = self._inflight.confirmable
        if not messages:
            return True
        try:
            if self._report_generation == self._client.generation:
                await self._client.ack(
                    self._mail_address, self._group_name, [message.msg_id for message in messages]
                )
                # A broker that was restarted replies too, but knows nothing of these deliveries.
                if self._report_generation == self._client.generation:
                    self._on_answered(messages, True)
                    return True
        except DeliveryLost as lost:
            log.debug(
                "another broker has the mailbox, and does not know all acknowledgements: %s", lost
            )
        finally:
            self._inflight.repeat_reported()  # those that are not confirmed
        return False

    async def _send_batch(self) -> bool:
        """Acknowledge the handled messages. Returns False if there were none.

        Raises an error if a retry may help.
        """
        batches = list(self._unanswered or self._inflight.pending_acks().items())
        self._unanswered.clear()
        await self._acknowledge_all(batches)
        self._on_capacity()
        return bool(batches)

    async def _acknowledge_all(self, batches: list[tuple[Lease, list[Message]]]) -> None:
        """Wait for the replies to all batches, also if one of them fails."""
        requests = [self._acknowledge(lease, messages) for lease, messages in batches]
        for result in await asyncio.gather(*requests, return_exceptions=True):
            if result is not None:
                raise result

    async def _acknowledge(self, lease: Lease, messages: list[Message]) -> None:
        """Acknowledge messages of one lease. Raises an error if a retry may help."""
        msg_ids = [message.msg_id for message in messages]
        result: bool | Mq9Error = True
        try:
            await self._client.ack(
                lease.mail_address, lease.group_name, msg_ids, fence=lease.fence or None
            )
        except DeliveryLost as lost:
            if len(messages) > 1:
                # The broker has rejected the whole batch, but some messages may still be leased.
                await self._acknowledge_all([(lease, [message]) for message in messages])
            elif self._inflight.lease_of(msg_ids[0]) in (lease, None):
                # The condition skips a message that has arrived again under another lease, because
                # the next batch acknowledges it.
                log.info("cannot acknowledge: %s", lost)
                self._inflight.on_ack_rejected(
                    messages[0], is_finished=msg_ids[0] not in self._waiters
                )
                self._resolve(msg_ids, False)
            return
        except (Mq9Error, asyncio.CancelledError) as failure:
            if not isinstance(failure, Mq9Error) or failure.retryable:
                self._unanswered.append((lease, messages))
                raise
            result = failure
        self._on_answered(messages, result)

    def _on_answered(self, messages: list[Message], result: bool | Mq9Error) -> None:
        """The acknowledgements are durable, or the broker has finally rejected them."""
        msg_ids = [message.msg_id for message in messages]
        if result is True:
            for message in messages:
                message.set_source(ACKNOWLEDGED)
        self._inflight.on_acknowledged(msg_ids)
        self._resolve(msg_ids, result)

    def _resolve(self, msg_ids: Iterable[int], result: bool | Mq9Error) -> None:
        """Wake the callers of `wait` for these messages."""
        for msg_id in msg_ids:
            waiter = self._waiters.pop(msg_id, None)
            if waiter is None or waiter.done():
                continue
            if isinstance(result, bool):
                waiter.set_result(result)
            else:
                waiter.set_exception(result)
                waiter.exception()  # marks it as retrieved: the caller may have been cancelled
