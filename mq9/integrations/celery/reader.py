"""Fetches the messages of one channel's queues, keeps their leases, and reports their outcomes.

One FETCH waits at the broker for each mailbox, and asks for as many messages as the prefetch limit
has capacity for. Several of them can return together. What the program does not take within
UNTAKEN_S goes back to the broker, so that other workers get it. A channel with one mailbox that it
has emptied uses a window instead: pushes.py.

    background thread   fetches, and appends to `_ready`; renews leases; sends outcomes
    the program         `take` moves a delivery from `_ready` to `_unacked`; `settle` removes it

The threads share only these two collections, with single operations and without a lock: Celery also
calls from signal handlers.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from kombu.utils.json import loads

from mq9.client.consumers.leases import Lease, LeaseKeeper
from mq9.client.data.message import Message
from mq9.client.data.wire import MailboxOptions
from mq9.client.transport.retry import PAUSE_MAX_S
from mq9.common.config.limits import FETCH_MESSAGES_MAX
from mq9.errors import CapacityError, Mq9Error, NotFound, UnavailableError
from mq9.integrations.celery.link import Link, for_celery
from mq9.integrations.celery.pushes import Pushes

log = logging.getLogger("mq9.celery")

GROUP: Final = "celery"
BATCH_MAX: Final = 100  # messages of one FETCH
WAIT_S: Final = 30.0  # of one FETCH
UNTAKEN_S: Final = 1.0
# for the reply to a FETCH that gets the messages of a channel that closes
LAST_FETCH_S: Final = 0.5
# more than a worker finishes in the time that the broker needs to store a lease
FINISHED_KEPT: Final = 10_000

Envelope = dict[str, Any]  # a message as kombu has it
# the present mailboxes of a queue, and how to create them
Mailboxes = Callable[[], dict[str, MailboxOptions]]
# address, id and time: a mailbox that was created again has the same ids
Identity = tuple[str, int, int]


@dataclass(slots=True, eq=False)
class Delivery:
    """A message that is leased to this program."""

    queue: str
    identity: Identity
    lease: Lease
    envelope: Envelope
    arrived_s: float


def read_envelope(payload: bytes) -> Envelope | None:
    """Decode the envelope of a message, or return None if kombu has not written the payload."""
    try:
        envelope: Envelope = loads(payload)
        is_valid = isinstance(envelope["properties"]["delivery_info"], dict) and isinstance(
            envelope["body"], str
        )
    except ValueError, TypeError, KeyError, RecursionError:
        return None
    return envelope if is_valid else None


class Reader:
    """Fetches the messages for one channel, keeps their leases, and reports their outcomes.

    `wake` tells the program that `take` may return a message.
    """

    def __init__(self, link: Link, wake: Callable[[], None]) -> None:
        self._link = link
        self._client = link.client
        self._wake = wake
        self._prefetch = 0  # no limit
        self._ready: deque[Delivery] = deque()
        self._unacked: dict[str, Delivery] = {}  # by delivery tag
        self._failure: Mq9Error | None = None
        # False after the program has left messages in `_ready`, until it asks again
        self._is_wanted = True
        # Only the background thread uses the rest.
        self._queues: dict[str, Mailboxes] = {}
        self._feeds: dict[str, asyncio.Task[None]] = {}  # by address
        self._pushes: Pushes | None = None
        self._held: dict[Identity, Delivery] = {}
        self._finished: dict[Identity, None] = {}
        self._outcomes: dict[tuple[Lease, str], list[int]] = {}
        self._reports: set[asyncio.Task[None]] = set()
        self._changed = asyncio.Event()
        self._keeper = LeaseKeeper(self._client)
        self._timer: asyncio.TimerHandle | None = None

    # --- For the program --------------------------------------------------------------------------

    def set_prefetch(self, count: int) -> None:
        self._prefetch, self._is_wanted = count, True
        self._link.soon(self._on_change)

    def take(self) -> Delivery | None:
        """The next message, if the prefetch limit permits one.

        Raises the error that has ended the reading of a queue.
        """
        if self._failure is not None:
            failure, self._failure = self._failure, None
            raise for_celery(failure) from failure
        if not self._is_wanted:
            self._is_wanted = True
            self._link.soon(self._on_capacity)
        if not self._ready or 0 < self._prefetch <= len(self._unacked):
            return None
        try:
            return self._ready.popleft()
        except IndexError:  # it has just gone back to the broker
            return None

    def hand_over(self, delivery: Delivery, tag: str, *, no_ack: bool) -> None:
        """The program gets the message under this delivery tag."""
        self._unacked[tag] = delivery
        if no_ack:
            self.settle(tag, "done")
        elif not self._ready and not 0 < self._prefetch <= BATCH_MAX:
            # only then does a FETCH wait for this
            self._link.soon(self._changed.set)

    def settle(self, tag: str, outcome: str) -> None:
        """Report an outcome of MSG.ACK.

        This does not wait: the reader repeats it until a broker has it.
        """
        if (delivery := self._unacked.pop(tag, None)) is not None:
            self._is_wanted = True
            self._link.soon(self._settle, delivery, outcome)

    def tags(self) -> list[str]:
        """The delivery tags without an outcome, the oldest first."""
        return list(self._unacked)

    # --- On the background thread -----------------------------------------------------------------

    def start(self, queue: str, mailboxes: Mailboxes) -> None:
        self._queues[queue] = mailboxes
        self._tick()
        self._on_change()

    def stop(self, queue: str) -> None:
        """Stop consuming a queue, and release its prefetched messages.

        A pending FETCH cannot be withdrawn, so the feed waits for the reply and releases its
        messages.
        """
        self._queues.pop(queue, None)
        self._release_ready(lambda delivery: delivery.queue == queue)
        self._on_change()

    async def get(self, queue: str, mailboxes: Mailboxes) -> Delivery | None:
        """One message, without waiting."""
        for address in mailboxes():
            with contextlib.suppress(NotFound):
                while messages := await self._fetch(address, 1, 0):
                    if deliveries := await self._accept(queue, address, messages):
                        return deliveries[0]
        return None

    async def close(self) -> None:
        """Return all messages without an outcome, and wait until the broker has the outcomes."""
        self._queues.clear()
        self._ready.clear()
        self._unacked.clear()
        self._on_change()
        if self._pushes is not None:
            await self._pushes.ended.wait()
        if self._held:
            for delivery in tuple(self._held.values()):
                self._settle(delivery, "release")
            await self.flush()
            # a FETCH that still waits can get these messages again. Then its feed returns them, and
            # ends
            if self._feeds:
                await asyncio.wait(self._feeds.values(), timeout=LAST_FETCH_S)
        self._flush()
        self._keeper.close()
        if self._reports:
            await asyncio.wait(self._reports)

    async def flush(self) -> None:
        """Wait until the broker has the outcomes so far."""
        self._flush()
        if self._reports:
            await asyncio.wait(self._reports, timeout=self._link.target.timeout_s)

    def _tick(self) -> None:
        """Start the missing feeds, and return the messages that the program does not take."""
        if self._timer is not None:
            self._timer.cancel()
        for queue, mailboxes in self._queues.items():
            for address in mailboxes().keys() - self._feeds.keys():
                self._feeds[address] = self._link.spawn(self._feed(queue, address))
        oldest_s = time.monotonic() - UNTAKEN_S
        if self._release_ready(lambda delivery: delivery.arrived_s < oldest_s):
            self._is_wanted = False
            self._on_change()
            self._wake()
        if self._queues and self._client.is_connected:
            self._timer = asyncio.get_running_loop().call_later(UNTAKEN_S / 2, self._tick)

    def _release_ready(self, is_selected: Callable[[Delivery], bool]) -> int:
        count = 0
        for delivery in filter(is_selected, self._ready.copy()):
            with contextlib.suppress(ValueError):  # the program has just taken it
                self._ready.remove(delivery)
                self._settle(delivery, "release")
                count += 1
        return count

    def _capacity(self) -> int:
        """Return how many more messages the prefetch limit permits.

        Messages in `_ready` are not subtracted here. `_feed` counts them for their own mailbox
        only, so that a busy queue does not keep the others waiting.
        """
        if not self._is_wanted:
            return 0
        return min(BATCH_MAX, self._prefetch - len(self._unacked)) if self._prefetch else BATCH_MAX

    def _on_capacity(self) -> None:
        self._changed.set()
        if self._ready:
            self._wake()

    def _on_change(self) -> None:
        """Wake the feeds and the window, which may need another size or have to end."""
        self._on_capacity()
        if self._pushes is not None:
            self._pushes.wake()

    async def _feed(self, queue: str, address: str) -> None:
        """Fetch from one mailbox while it belongs to a queue that the channel consumes."""
        is_missing = has_warned = False
        try:
            while (
                queue in self._queues
                and (options := self._queues[queue]().get(address)) is not None
            ):
                capacity = self._capacity() - sum(
                    delivery.identity[0] == address for delivery in self._ready.copy()
                )
                if capacity <= 0:
                    self._changed.clear()
                    await self._changed.wait()
                    continue
                try:
                    if is_missing:
                        await self._link.create(address, options)
                    prefetch, messages = (
                        self._prefetch,
                        await self._fetch(address, capacity, WAIT_S),
                    )
                    self._offer(await self._accept(queue, address, messages))
                    is_missing = has_warned = False
                    if len(messages) < capacity and self._fits_window(queue, prefetch):
                        await self._take_pushes(queue, address, prefetch)
                except NotFound:
                    is_missing = True
                except (UnavailableError, CapacityError) as failure:
                    if not has_warned:
                        log.warning(
                            "mq9: cannot read the queue %r, and will try again: %s", queue, failure
                        )
                    has_warned = True
                    await asyncio.sleep(PAUSE_MAX_S)
        except Mq9Error as failure:
            self._queues.pop(queue, None)
            self._failure = failure
            self._wake()
        finally:
            del self._feeds[address]

    def _fits_window(self, queue: str, prefetch: int) -> bool:
        """Return whether the queue can be read through a push window of size `prefetch`.

        A window cannot share the limit with other mailboxes, and Celery changes the limit for each
        task with an ETA.
        """
        is_alone = len(self._feeds) == 1 and queue in self._queues
        return is_alone and self._is_wanted and 0 < prefetch == self._prefetch <= FETCH_MESSAGES_MAX

    async def _take_pushes(self, queue: str, address: str, prefetch: int) -> None:
        earlier = set(self._held.values())
        pushes = self._pushes = Pushes(
            self._link, address, GROUP, prefetch, partial(self._report, outcome="done")
        )
        try:
            while pushes.is_running:
                earlier = {each for each in earlier if self._held.get(each.identity) is each}
                for messages, subject in await pushes.next(
                    len(earlier) if self._fits_window(queue, prefetch) else prefetch
                ):
                    self._offer(await self._accept(queue, address, messages, subject))
        finally:
            self._pushes = None
            pushes.ended.set()

    async def _fetch(self, address: str, count: int, wait_s: float) -> list[Message]:
        return await self._client.fetch(
            address,
            group_name=GROUP,
            num_msgs=count,
            max_wait_s=wait_s,
            hold=True,
            fence=True,
            ack_wait_s=self._link.target.lease_s,
        )

    def _offer(self, deliveries: list[Delivery]) -> None:
        for delivery in deliveries:
            if delivery.queue in self._queues:
                delivery.arrived_s = time.monotonic()
                self._ready.append(delivery)
            else:
                self._settle(delivery, "release")
        if deliveries:
            self._wake()

    async def _accept(
        self, queue: str, address: str, messages: list[Message], subject: bytes = b""
    ) -> list[Delivery]:
        """Keep the lease of fetched messages. Returns those that are new for the program."""
        if not messages:
            return []
        lease = Lease(
            address,
            GROUP,
            self._link.target.lease_s,
            lambda msg_id, _: self._on_lost(queue, address, msg_id),
        )
        lease.begin(messages[0].fence, time.monotonic(), self._client.generation)
        lease.outcome = subject
        lease.unfinished = dict.fromkeys(message.msg_id for message in messages)
        self._keeper.keep(lease)
        deliveries = []
        for message in messages:
            identity = (address, message.msg_id, message.create_time_ms)
            # A broker that has crashed can forget the last leases and acknowledgements.
            if (held := self._held.get(identity)) is not None:
                held.lease.unfinished.pop(message.msg_id, None)
                held.lease = lease
            elif identity in self._finished:
                self._report(lease, message.msg_id, "done")
            elif (envelope := await self._open(lease, message)) is not None:
                self._held[identity] = Delivery(queue, identity, lease, envelope, 0)
                deliveries.append(self._held[identity])
        return deliveries

    async def _open(self, lease: Lease, message: Message) -> Envelope | None:
        """Load the envelope of a message. If that fails, release or reject it, and return None."""
        try:
            envelope = read_envelope((await message.loaded()).payload)
        except Mq9Error as failure:
            log.warning(
                "mq9: cannot load message %d of %s: %s", message.msg_id, lease.mail_address, failure
            )
            self._report(
                lease,
                message.msg_id,
                "release" if isinstance(failure, UnavailableError) else "dead",
            )
            return None
        if envelope is None:
            log.error(
                "mq9: rejected message %d of %s, because Celery has not sent it",
                message.msg_id,
                lease.mail_address,
            )
            self._report(lease, message.msg_id, "dead")
        else:
            envelope["properties"]["delivery_info"]["redelivered"] = message.deliveries > 1
        return envelope

    def _on_lost(self, queue: str, address: str, msg_id: int) -> None:
        if not self._release_ready(lambda delivery: delivery.identity[:2] == (address, msg_id)):
            log.warning(
                "mq9: the lease of message %d in the queue %r has ended; another worker may run it too",
                msg_id,
                queue,
            )

    def _settle(self, delivery: Delivery, outcome: str) -> None:
        if self._held.pop(delivery.identity, None) is None:
            return
        if outcome == "done":
            self._finished[delivery.identity] = None
            if len(self._finished) > FINISHED_KEPT:
                del self._finished[next(iter(self._finished))]
        self._report(delivery.lease, delivery.identity[1], outcome)
        self._on_capacity()

    def _report(self, lease: Lease, msg_id: int, outcome: str) -> None:
        """Report the outcome of a message.

        The outcomes of one iteration of the event loop share a request.
        """
        lease.unfinished.pop(msg_id, None)
        if self._pushes is not None and self._pushes.report(lease, msg_id, outcome):
            return
        if not self._outcomes:
            asyncio.get_running_loop().call_soon(self._flush)
        self._outcomes.setdefault((lease, outcome), []).append(msg_id)

    def _flush(self) -> None:
        outcomes, self._outcomes = self._outcomes, {}
        for (lease, outcome), msg_ids in outcomes.items():
            task = self._link.spawn(self._send(lease, outcome, msg_ids))
            self._reports.add(task)
            task.add_done_callback(self._reports.discard)

    async def _send(self, lease: Lease, outcome: str, msg_ids: list[int]) -> None:
        while self._client.is_connected:
            try:
                await self._client.ack(
                    lease.mail_address,
                    GROUP,
                    msg_ids,
                    outcome=outcome,
                    fence=lease.fence,
                    delay_s=0 if outcome == "retry" else None,
                )
            except UnavailableError:
                continue  # the call has waited until its deadline
            except Mq9Error as failure:
                log.debug(
                    "mq9: the outcome of the messages %s of %s came too late: %s",
                    msg_ids,
                    lease.mail_address,
                    failure,
                )
            return
