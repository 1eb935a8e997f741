"""Core NATS on one broker: delivers each published message to its subscribers.

Every matching plain subscription gets the message, and so does one member of every matching queue
group. The router delivers in the order of publication, and stores nothing. A message with many
subscribers is delivered in slices by fanout.py.

The replies to mq9 commands are private, and do not pass through the router (clients/replies.py).
"""

import random
from collections.abc import Callable
from itertools import chain
from typing import Final

from broker_node.base.holdings import holds
from broker_node.pubsub.fanout import AT_ONCE_MAX, Fanout
from broker_node.pubsub.sublist import (
    NO_MATCH,
    BurstReceiver,
    Match,
    Receiver,
    Sublist,
    Subscription,
    without_wildcards,
)
from mq9.nats.frames import Publish

# With more subscribers, a burst is delivered message by message, so that a slice stays short.
_BURST_RECEIVERS_MAX: Final = 16
INVALID_SUBJECT = -1  # returned by `publish` for an invalid subject


@holds(for_sockets="sublist")
class CoreRouter:
    """The subscriptions of the broker, and the delivery to them."""

    __slots__ = ("__weakref__", "_random", "fanout", "sublist")

    def __init__(self, random_unit: Callable[[], float] = random.random) -> None:
        """`random_unit` returns numbers in [0, 1), which select the member of a queue group."""
        self.sublist = Sublist()
        # The broker sets this. Without it, all subscribers get a message at once.
        self.fanout: Fanout | None = None
        self._random = random_unit

    def subscribe(self, sub: Subscription) -> None:
        sub.is_active = True
        self.sublist.add(sub)

    def unsubscribe(self, sub: Subscription) -> None:
        sub.is_active = False
        self.sublist.remove(sub)

    def announce(self) -> None:
        """Tell other brokers about new subscriptions now, and not when this loop iteration ends.

        Only the subclass for clusters has anything to do.
        """

    def publish(
        self, subject: bytes, reply: bytes, header: bytes, payload: bytes, exclude: Receiver | None
    ) -> int:
        """Deliver a message to its subscribers. Returns their number, or INVALID_SUBJECT.

        `exclude` is a publisher that wants no echo. If the fanout delivers the message, the number
        is only 0 or 1.
        """
        match = self.sublist.match(subject)
        if match is None:
            return INVALID_SUBJECT
        fanout = self.fanout
        # While any message is queued, a small one must not overtake it.
        if fanout is not None and (match.size > AT_ONCE_MAX or fanout.waiting):
            message = Publish(subject, reply, header, payload)
            return self._deliver_in_slices(fanout, match, message, exclude)
        count = 0
        for sub in match.plain:
            if sub.client is not exclude:
                sub.client.receive(sub, subject, reply, header, payload)
                count += 1
        for members in match.queues:
            member = self._choose(members, exclude)
            if member is not None:
                member.client.receive(member, subject, reply, header, payload)
                count += 1
        return count

    def _deliver_in_slices(
        self,
        fanout: Fanout,
        match: Match,
        message: Publish,
        exclude: Receiver | None,
        *,
        begins_now: bool = True,
    ) -> int:
        """Give a message to the fanout. Returns 1 if it has receivers, and otherwise 0."""
        chosen_members = (self._choose(members, exclude) for members in match.queues)
        subs = chain(match.plain, filter(None, chosen_members))
        if match.size > AT_ONCE_MAX:
            fanout.add(message, subs, match.candidates(), exclude, begins_now=begins_now)
        else:
            fanout.deliver(message, subs, exclude)
        return int(any(sub.client is not exclude for sub in match.candidates()))

    def show(self, message: Publish, exclude: Receiver | None) -> None:
        """Deliver a JetStream request to the clients that subscribe to such requests.

        The subject can contain a filter with wildcards, which makes it invalid for `publish`. Then
        only the plain subscriptions of this broker get it.
        """
        subject = message.subject
        receivers = self.publish(subject, message.reply, message.header, message.payload, exclude)
        if receivers != INVALID_SUBJECT:
            return
        match = self.sublist.match(without_wildcards(subject)) or NO_MATCH
        for sub in match.plain:
            if sub.client is not exclude:
                sub.client.receive(sub, subject, message.reply, message.header, message.payload)

    def has_subscribers(self, subject: bytes) -> bool:
        """Return whether a client on any broker has subscribed to this valid subject."""
        return self.sublist.match(subject) is not NO_MATCH

    def queue_groups(self, subject: bytes) -> set[bytes]:
        """Return the queue groups that have a member for this subject, on any broker."""
        return {members[0].queue for members in (self.sublist.match(subject) or NO_MATCH).queues}

    def takes_burst(self, subject: bytes) -> bool:
        """Return whether `publish_burst` can deliver consecutive messages with this subject.

        That needs a few plain subscriptions, none of which can end in the middle of the burst, and
        no queued message that the burst could overtake.
        """
        match = self.sublist.match(subject)
        if match is None or match.queues or not 0 < len(match.plain) <= _BURST_RECEIVERS_MAX:
            return False
        if any(sub.limit for sub in match.plain):
            return False
        return self.fanout is None or not self.fanout.waiting

    def publish_burst(self, burst: list[Publish], exclude: Receiver | None) -> None:
        """Deliver messages with one subject, which `takes_burst` has accepted."""
        match = self.sublist.match(burst[0].subject)
        if match is None:
            return
        for sub in match.plain:
            client = sub.client
            if client is exclude:
                continue
            if isinstance(client, BurstReceiver):
                client.receive_burst(sub, burst)
            else:
                for message in burst:
                    client.receive(
                        sub, message.subject, message.reply, message.header, message.payload
                    )

    def answer_no_responders(self, client: Receiver, reply: bytes, header: bytes) -> None:
        """Tell `client`, on its own subscription to `reply`, that its request has no receiver."""
        match = self.sublist.match(reply)
        if match is None:
            return
        for sub in match.plain:
            if sub.client is client:
                client.receive(sub, reply, b"", header, b"")
                return

    def _choose(
        self, members: tuple[Subscription, ...], exclude: Receiver | None
    ) -> Subscription | None:
        """Return a random member of a queue group, or the next one if it is excluded."""
        first = int(self._random() * len(members))
        if members[first].client is not exclude:
            return members[first]
        rotated = (*members[first:], *members[:first])
        return next((sub for sub in rotated if sub.client is not exclude), None)
