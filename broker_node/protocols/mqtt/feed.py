"""One mailbox that an MQTT client reads: the requests to its leader, and the messages on their way.

feeds.py decides when a feed asks for which priorities. A feed with a consumer group leases its
messages, and each of them passes three places:

    found          fetched. `return_found` releases those for which the client has no capacity
    _unconfirmed   sent to the client
    _confirmed     confirmed by the client, until the ACK to the group is durable

A feed without a group acknowledges nothing, and only remembers the last id of each tier.

A FETCH for the queue of a session ends with its connection, and carries that connection's stamp. A
higher stamp ends the leases and requests of the older connection, and a lower one gets an error. A
failed request to return messages is retried before anything later is delivered.
"""

import zlib
from collections.abc import Callable
from enum import Enum, auto
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.core import TIERS, Cancellable, Done, FeedFetch, Outcome, Port, Result
from broker_node.protocols.mqtt.mailbox_topics import (
    MailboxFilter,
    is_missing,
    second_address,
    tenant_of,
)
from broker_node.protocols.mqtt.pacing import longer
from broker_node.protocols.mqtt.wire.packets import Filter
from mq9.common.base.backoff import next_pause
from mq9.common.config.limits import FETCH_BYTES_MAX, FETCH_MESSAGES_MAX
from mq9.errors import Mq9Error
from mq9.protocol.message import Fetched

if TYPE_CHECKING:
    from broker_node.core import Broker

_RETRY_S: Final = 1.0  # the first pause after an error
_RETRY_S_MAX: Final = 30.0  # while the mailbox or the grant is missing


class FeedState(Enum):
    """The states of a feed."""

    CHECKED = auto()  # the client has no SUBACK yet
    NEW = auto()  # nothing is known about its messages
    BUSY = auto()  # it may have messages from `level` on
    ASKING = auto()  # its reply comes at once, and messages of other feeds wait for it
    IDLE = auto()  # it waits for a new message, or for the end of a pause after an error
    ENDED = auto()


class Feed:
    """One subscription to a mailbox, or the queue of the session.

    `found` must be empty before the next `ask` or `wait`. A message that is in `_unconfirmed` or
    `_confirmed` does not enter `found` again.
    """

    __slots__ = (
        "_broker",
        "_caller",
        "_confirmed",
        "_last_ids",
        "_on_changed",
        "_pause_s",
        "_reader",
        "_second_address",
        "_timer",
        "_to_ack",
        "_unconfirmed",
        "found",
        "group",
        "is_queue",
        "level",
        "number",
        "options",
        "source",
        "stamp",
        "state",
    )  # fmt: skip

    def __init__(
        self,
        broker: Broker,
        caller: Port,
        number: int,
        source: MailboxFilter,
        group: str,
        on_changed: Callable[[], None],
    ) -> None:
        self.number = number  # identifies the feed's waiting request on this connection
        self.source = source
        self.group = group
        self.is_queue = not source.topic
        # The stamp of the connection, if the group is its session's own. A FETCH with a higher
        # stamp ends the leases of earlier connections.
        self.stamp: tuple[int, ...] = ()
        self.options: Filter | None = None  # None: it is the queue, or it is not started
        self.state = FeedState.CHECKED
        self.level = 0  # the first tier that may have messages; TIERS: none has
        self.found: list[Fetched] = []  # fetched, and neither sent nor returned yet
        self._broker = broker
        self._caller = caller
        self._on_changed = on_changed
        self._reader = caller.reader(source.address, group, is_own=self.is_queue)
        # The address to try if the mailbox is missing. It is empty once a mailbox is found.
        self._second_address = second_address(broker, source.address, tenant_of(caller))
        self._last_ids = [0] * TIERS  # the id of the last sent message of each tier
        self._unconfirmed: set[int] = set()  # on their way to the client
        self._confirmed: set[int] = set()  # by the client; their ACK is not durable yet
        self._to_ack: list[int] = []  # confirmed messages for the next `acknowledge`
        self._timer: Cancellable | None = None
        self._pause_s = 0.0

    def id_of(self, item: Fetched) -> int:
        """Return the number from which the outbox derives the packet id of a message.

        It is the same after a reconnect, and differs between most mailboxes.
        """
        if self.is_queue:
            return item.msg_id
        return item.msg_id + zlib.crc32(self.source.address + self.source.share.encode())

    # --- Asking for messages ----------------------------------------------------------------------

    def check(self, done: Done) -> None:
        """Find out whether the client may read the mailbox, and create the group.

        A new filter with the level `new` also learns the last id, and starts after it.
        """
        asks_end = self.source.is_only_new and self.state is FeedState.CHECKED

        def on_replied(result: list[Fetched] | Mq9Error) -> None:
            if isinstance(result, Mq9Error):
                done(result)
            else:
                if asks_end:
                    self._last_ids = [result[0].msg_id] * TIERS
                done(None)

        self._fetch(FeedFetch(asks_end=asks_end), on_replied)

    def ask(self, tiers_below: int, limit: int) -> None:
        """Get the messages that are more urgent than this tier."""
        more_urgent = (1 << tiers_below) - 1  # one bit for each tier
        tiers = self.source.tiers & more_urgent
        if tiers:
            self.state = FeedState.ASKING
            self._get(FeedFetch(self.number, tiers=tiers, limit=limit), tiers_below)

    def wait(self, limit: int = 1) -> None:
        """Get the next messages, whenever they arrive."""
        self.state = FeedState.IDLE
        self._timer = None
        self._get(FeedFetch(self.number, tiers=self.source.tiers, limit=limit, waits=True), TIERS)

    def _get(self, body: FeedFetch, tiers_below: int) -> None:
        if not self.group:
            body.after = tuple(self._last_ids)
        body.stamp = self.stamp
        self._fetch(body, partial(self._on_fetched, body.limit, tiers_below))

    def _fetch(self, body: FeedFetch, done: Result[list[Fetched]]) -> None:
        self._reader.fetch(
            body, partial(self._try_second, body, done) if self._second_address else done
        )

    def _try_second(
        self, body: FeedFetch, done: Result[list[Fetched]], result: list[Fetched] | Mq9Error
    ) -> None:
        """If the mailbox is missing, continue with the one at the second address."""
        if not isinstance(result, Mq9Error):
            self._second_address = b""
        needs_second = self._second_address and is_missing(result)
        if not needs_second or self.state is FeedState.ENDED:
            done(result)
            return
        reader = self._caller.reader(self._second_address, self.group)

        def on_checked(checked: list[Fetched] | Mq9Error) -> None:
            if isinstance(checked, Mq9Error) or self.state is FeedState.ENDED:
                done(checked)
            else:
                self._reader = reader
                self._second_address = b""
                reader.fetch(body, done)

        reader.fetch(FeedFetch(), on_checked)

    def _on_fetched(self, limit: int, tiers_below: int, result: list[Fetched] | Mq9Error) -> None:
        if self.state is FeedState.ENDED:
            self._release([] if isinstance(result, Mq9Error) else result)
            return
        if isinstance(result, Mq9Error):
            self._pause(result)
        else:
            self._on_messages(result, limit, tiers_below)
        self._on_changed()

    def _on_messages(self, messages: list[Fetched], limit: int, tiers_below: int) -> None:
        """Put fetched messages into `found`, and derive the next `level` from them."""
        assert not self.found, "they would stay leased"
        self.state = FeedState.BUSY
        self._pause_s = 0.0
        # A reply that neither limit has cut contains all messages of the requested tiers.
        is_complete = (
            len(messages) < limit
            and sum([len(each.message.payload) for each in messages]) < FETCH_BYTES_MAX // 2
        )
        level = tiers_below if is_complete else max(each.tier for each in messages)
        self.level = next(
            (tier for tier in range(level, TIERS) if self.source.tiers >> tier & 1), TIERS
        )
        # A lease can end before its connection, for example with its leader. The client must not
        # get the message twice.
        self._to_ack += [each.msg_id for each in messages if each.msg_id in self._confirmed]
        self.found = [
            each
            for each in messages
            if each.msg_id not in self._confirmed and each.msg_id not in self._unconfirmed
        ]

    def _pause(self, failure: Mq9Error) -> None:
        """Try again later. Until then, other feeds do not wait for this one."""
        if failure.code == "MAILBOX_NOT_FOUND":  # the next one with this name has the same ids
            self._last_ids = [0] * TIERS
            self._unconfirmed = set()
            self._confirmed = set()
        if failure.retryable:
            self._pause_s = longer(self._pause_s)
        else:
            self._pause_s = next_pause(self._pause_s, _RETRY_S, _RETRY_S_MAX)
        self.state = FeedState.IDLE
        self._timer = self._broker.hooks.call_later(self._pause_s, self.wait)

    def end_pause(self) -> None:
        """End the pause after a failure, because the grant may have returned."""
        if self._timer is not None and self.state is FeedState.IDLE:
            self._timer.cancel()
            self.wait()

    # --- What becomes of messages -----------------------------------------------------------------

    def on_sent(self, item: Fetched) -> None:
        """Record that a message of `found` is on its way to the client."""
        self._unconfirmed.add(item.msg_id)
        self._last_ids[item.tier] = item.msg_id

    def return_found(self) -> None:
        """Release the rest of `found`, which the client cannot get now.

        Other members of the group can get these messages, or this client later.
        """
        if self.found:
            self.level = min(self.level, *(each.tier for each in self.found))
            found = self.found
            self.found = []
            self._release(found)

    def on_confirmed(self, msg_id: int) -> None:
        """Record that the client has a message. `acknowledge` must follow."""
        if self._end_delivery(msg_id):
            self._confirmed.add(msg_id)
            self._to_ack.append(msg_id)

    def on_refused(self, msg_id: int, outcome: Outcome, reason: str) -> None:
        """Report to the consumer group that the client does not take a message."""
        if self._end_delivery(msg_id):
            self._refuse(msg_id, outcome, reason, _RETRY_S)

    def _refuse(self, msg_id: int, outcome: Outcome, reason: str, pause_s: float) -> None:
        """Repeat the report until a leader has it, because the lease outlives a leader."""

        def on_reported(failure: Mq9Error | None) -> None:
            if failure is not None and failure.retryable:
                repeat = partial(self._refuse, msg_id, outcome, reason, longer(pause_s))
                self._broker.hooks.call_later(pause_s, repeat)

        is_delivered_again = msg_id in self._unconfirmed
        if self._caller.presence.is_connected and not is_delivered_again:
            self._reader.report([msg_id], on_reported, outcome=outcome, reason=reason)

    def _end_delivery(self, msg_id: int) -> bool:
        """Forget an unconfirmed message, and return whether a consumer group must be told."""
        is_known = msg_id in self._unconfirmed
        self._unconfirmed.discard(msg_id)
        return is_known and bool(self.group)

    def acknowledge(self) -> None:
        """Acknowledge the messages that the client has confirmed since the last call."""
        while self._to_ack:
            msg_ids = self._to_ack[:FETCH_MESSAGES_MAX]
            self._to_ack = self._to_ack[FETCH_MESSAGES_MAX:]
            self._acknowledge(msg_ids)

    def _acknowledge(self, msg_ids: list[int], pause_s: float = _RETRY_S) -> None:
        if self._caller.presence.is_connected:
            self._reader.report(msg_ids, partial(self._on_acknowledged, msg_ids, pause_s))

    def _on_acknowledged(
        self, msg_ids: list[int], pause_s: float, failure: Mq9Error | None
    ) -> None:
        """Forget the acknowledged messages, or try again after a retryable failure.

        After DELIVERY_LOST, the group delivers some of the messages again, and `_on_messages`
        acknowledges them.
        """
        if failure is None:
            self._confirmed.difference_update(msg_ids)
        elif failure.retryable:
            self._broker.hooks.call_later(
                pause_s, partial(self._acknowledge, msg_ids, longer(pause_s))
            )

    def _release(self, messages: list[Fetched]) -> None:
        self._reader.release([each.msg_id for each in messages])

    # --- Ending -----------------------------------------------------------------------------------

    def end(self, *, is_connected: bool) -> None:
        """Get no more messages. The client can still confirm those that it has."""
        is_waiting = self.state is FeedState.IDLE and self._timer is None
        self.state = FeedState.ENDED
        if self._timer is not None:
            self._timer.cancel()
        self.acknowledge()
        self.return_found()
        if is_waiting and is_connected:
            self._reader.end_wait(self.number)
