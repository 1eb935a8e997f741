"""Brings the messages of consumers (../consumers/outlet.py) to subscribers on other brokers.

They travel like replies, over the link that the broker of the subscriber opened. So a client gets
them in the same order as from a single broker: clients compare what they have received with the
reply to CONSUMER.INFO.

Unlike core messages, they are never dropped while the link exists. Instead, the consumer waits:
after each part of a window, the sender asks for a confirmation, which the other broker gives when
its subscribers can take more.
"""

import random
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final, cast

import msgspec

from broker_node.core import NO_MATCH, LoopHooks, holds
from broker_node.core.cluster import (
    CONGESTED_RETRY_S,
    ROW_BYTES,
    InterestExchange,
    PeerLink,
    RemoteSub,
    Reply,
)
from broker_node.protocols.jetstream.consumers.outlet import Outgoing, Outlet, awaited
from mq9.common.config.limits import REMOTE_DELIVERY_BYTES_MAX

DELIVERY: Final = b"$mq9.IN.DELIVERY"
QUESTION: Final = b"$mq9.IN.DELIVERY.READY?"
CONFIRMATION: Final = b"$mq9.IN.DELIVERY.READY"

_PARTS_MAX: Final = 4  # without a confirmation
# So much is sent for one subject between two questions.
_PART_BYTES: Final = REMOTE_DELIVERY_BYTES_MAX // _PARTS_MAX
_SUBJECTS_MAX: Final = 4096  # whose bytes are counted; most are reply subjects that are used once
# A delivery has the message, its queue groups, and whether plain subscribers get it too.
_decode: Final = msgspec.msgpack.Decoder(tuple[Outgoing, list[bytes], bool]).decode

Way = tuple[PeerLink, bytes]  # to the subscribers of one subject on one broker


@holds(for_requests="_unconfirmed _congested _questions")
class RemoteDeliveries:
    """The `OtherBrokers` of the outlet. `notices` contains the functions for their messages.

    It has both roles. As the broker of a consumer, it sends a question after each `_PART_BYTES` on
    a way, and reports no capacity while `_PARTS_MAX` questions are open. As the broker of a
    subscriber, it answers each question with one confirmation. All counts end with their link.
    """

    def __init__(
        self,
        outlet: Outlet,
        interest: InterestExchange,
        hooks: LoopHooks,
        random_unit: Callable[[], float] = random.random,
    ) -> None:
        self._outlet = outlet
        self._interest = interest
        self._hooks = hooks
        self._random = random_unit
        self._sent: Counter[Way] = Counter()  # bytes since the last question
        self._unconfirmed: Counter[Way] = Counter()  # questions
        self._congested: set[bytes] = set()  # subjects that wait for capacity on a link
        # The open questions of other brokers: how many, and the watcher that confirms them.
        self._questions: dict[Way, tuple[int, Callable[[], None]]] = {}
        self.notices = {
            DELIVERY: self._on_delivery,
            QUESTION: self._on_question,
            CONFIRMATION: self._on_confirmation,
        }
        outlet.others = self
        interest.watch(outlet.on_interest_changed)

    def _match(self, to: bytes) -> tuple[list[RemoteSub], list[list[RemoteSub]]]:
        """Return the plain subscriptions and the queue groups of a subject on other brokers."""
        match = self._interest.match(to) if to else None
        if match is None or match is NO_MATCH:
            return [], []
        plain, *queues = [
            [sub for sub in cast("tuple[RemoteSub, ...]", each) if sub.count]
            for each in (match.plain, *match.queues)
        ]
        return plain, [members for members in queues if members]

    # --- The broker of the consumer ---------------------------------------------------------------

    def has_interest(self, to: bytes) -> bool:
        return any(self._match(to))

    def has_subscriber(self, to: bytes, queue: bytes) -> bool:
        plain, queues = self._match(to)
        return any(
            sub.subject == to and queue in (b"", sub.queue)
            for subs in (plain, *queues)
            for sub in subs
        )

    def count_members(self, to: bytes, queue: bytes) -> int:
        _, queues = self._match(to)
        return sum(sub.count for members in queues if members[0].queue == queue for sub in members)

    def is_ready(self, to: bytes) -> bool:
        """Whether each group of subscribers that a consumer awaits has a member with capacity."""
        groups = awaited(to, *self._match(to))
        return all(
            any(self._has_capacity(sub, to) for sub in members) for members in groups if members
        )

    def _has_capacity(self, sub: RemoteSub, to: bytes) -> bool:
        """Whether the way to a subscriber takes more. A congested link also plans a wake-up."""
        link = _link_of(sub)
        if link.is_half_full:
            if not self._congested:
                self._hooks.call_later(CONGESTED_RETRY_S, self._wake_congested)
            self._congested.add(to)
            return False
        return self._unconfirmed[link, to] < _PARTS_MAX

    def _wake_congested(self) -> None:
        congested = self._congested
        self._congested = set()
        for to in congested:
            self._outlet.wake(to)

    def send(self, message: Outgoing, served: list[bytes]) -> bool:
        """Send a message once to each broker that needs it, and return whether there is one.

        Each queue group gets it at one member, except for the groups in `served`.
        """
        plain, queues = self._match(message.to)
        with_plain = {_link_of(sub) for sub in plain}
        groups: dict[PeerLink, list[bytes]] = {link: [] for link in with_plain}
        for members in queues:
            if members[0].queue not in served:
                with_capacity = [sub for sub in members if self._has_capacity(sub, message.to)]
                chosen = self._choose(with_capacity or members)
                groups.setdefault(_link_of(chosen), []).append(chosen.queue)
        for link, names in groups.items():
            payload = msgspec.msgpack.encode((message, names, link in with_plain))
            row = Reply(0, subject=DELIVERY, payload=payload)
            link.send_row("replies", row, row.size)
            self._count((link, message.to), row.size)
        return bool(groups)

    def _choose(self, members: list[RemoteSub]) -> RemoteSub:
        """Choose a broker of a queue group at random, weighted by its number of members."""
        number = int(self._random() * sum(sub.count for sub in members))
        for sub in members[:-1]:
            number -= sub.count
            if number < 0:
                return sub
        return members[-1]

    def _count(self, way: Way, size: int) -> None:
        """Count the bytes of a delivery, and ask for a confirmation if they complete a part."""
        if len(self._sent) >= _SUBJECTS_MAX and way not in self._sent:
            self._sent.clear()
        self._sent[way] += size
        if self._sent[way] >= _PART_BYTES:
            del self._sent[way]
            self._unconfirmed[way] += 1
            _notify(way, QUESTION)

    def _on_confirmation(self, link: PeerLink, to: bytes) -> None:
        self._unconfirmed[link, to] -= 1
        if self._unconfirmed[link, to] <= 0:
            del self._unconfirmed[link, to]
        self._outlet.wake(to)

    # --- The broker of the subscriber -------------------------------------------------------------

    def _on_delivery(self, _: PeerLink, body: bytes) -> None:
        message, queues, is_plain = _decode(body)
        self._outlet.deliver_from_other(message, queues, is_plain=is_plain)

    def _on_question(self, link: PeerLink, to: bytes) -> None:
        way = link, to
        count, watcher = self._questions.get(way) or (0, partial(self._confirm, way))
        self._questions[way] = count + 1, watcher
        self._outlet.watch(to, watcher)
        watcher()

    def _confirm(self, way: Way) -> None:
        """Answer all open questions of a way, if its subscribers can take more."""
        _, to = way
        if self._outlet.is_ready_here(to):
            for _ in range(self._forget(way)):
                _notify(way, CONFIRMATION)

    def _forget(self, way: Way) -> int:
        """Drop the open questions of a way, and return their number."""
        _, to = way
        count, watcher = self._questions.pop(way)
        self._outlet.unwatch(to, watcher)
        return count

    def on_link_down(self, link: PeerLink) -> None:
        """Forget the counts of a closed link, whichever broker had opened it.

        Clients notice lost messages as after a lost connection.
        """
        for way in [way for way in self._questions if way[0] is link]:
            self._forget(way)
        for counter in (self._sent, self._unconfirmed):
            for way in [way for way in counter if way[0] is link]:
                del counter[way]


def _link_of(sub: RemoteSub) -> PeerLink:
    assert sub.peer.source is not None, "the interest of a broker ends with its link"
    return sub.peer.source


def _notify(way: Way, subject: bytes) -> None:
    link, to = way
    link.send_row("replies", Reply(0, subject=subject, payload=to), 2 * ROW_BYTES + len(to))
