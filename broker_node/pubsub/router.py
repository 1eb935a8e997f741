"""Core NATS on one broker: delivers each published message to its subscribers.

Every matching plain subscription gets the message, and one member of every matching queue group. The router
delivers in the order of publication, and stores nothing; fanout.py has the messages with many subscribers.
The replies to mq9 commands do not pass through it: they are private, see `Session.reply`.
"""

from __future__ import annotations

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

# with more, the messages are processed one by one, so that a turn cannot take too long
_BURST_RECEIVERS_MAX: Final = 16
INVALID_SUBJECT = -1  # returned by `publish` for an invalid subject


@holds(for_sockets="sublist")
class CoreRouter:
    """The subscriptions of the broker, and the delivery to them."""

    __slots__ = ("__weakref__", "_random", "fanout", "sublist")

    def __init__(self, random_unit: Callable[[], float] = random.random) -> None:
        """`random_unit` returns numbers in [0, 1), which select the member of a queue group."""
        self.sublist = Sublist()
        # of its broker; without it, all subscribers get a message at once
        self.fanout: Fanout | None = None
        self._random = random_unit

    def subscribe(self, sub: Subscription) -> None:
        sub.is_active = True
        self.sublist.add(sub)

    def unsubscribe(self, sub: Subscription) -> None:
        sub.is_active = False
        self.sublist.remove(sub)

    def announce(self) -> None:
        """Tell other brokers about new subscriptions now, and not when the iteration of the event loop ends."""

    def publish(
        self, subject: bytes, reply: bytes, header: bytes, payload: bytes, exclude: Receiver | None
    ) -> int:
        """Deliver a message to its subscribers, except to `exclude` (a publisher that wants no echo).

        Returns the number of receivers, or INVALID_SUBJECT.
        """
        match = self.sublist.match(subject)
        if match is None:
            return INVALID_SUBJECT
        if (fanout := self.fanout) is not None and (match.size > AT_ONCE_MAX or fanout.waiting):
            return self._deliver_in_turns(
                fanout, match, Publish(subject, reply, header, payload), exclude
            )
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

    def _deliver_in_turns(
        self,
        fanout: Fanout,
        match: Match,
        message: Publish,
        exclude: Receiver | None,
        *,
        in_turn: bool = True,
    ) -> int:
        """Returns 1 if the message has receivers, otherwise 0."""
        subs = chain(
            match.plain, filter(None, (self._choose(members, exclude) for members in match.queues))
        )
        if match.size > AT_ONCE_MAX:
            fanout.add(message, subs, match.candidates(), exclude, in_turn=in_turn)
        else:
            fanout.deliver(message, subs, exclude)
        return int(any(sub.client is not exclude for sub in match.candidates()))

    def show(self, message: Publish, exclude: Receiver | None) -> None:
        """`publish` for a JetStream request. If a filter with wildcards is a part of its subject, only this broker shows it."""
        subject = message.subject
        if (
            self.publish(subject, message.reply, message.header, message.payload, exclude)
            == INVALID_SUBJECT
        ):
            for sub in (self.sublist.match(without_wildcards(subject)) or NO_MATCH).plain:
                if sub.client is not exclude:
                    sub.client.receive(sub, subject, message.reply, message.header, message.payload)

    def has_subscribers(self, subject: bytes) -> bool:
        """Whether a client on any broker has subscribed to this valid subject."""
        return self.sublist.match(subject) is not NO_MATCH

    def queue_groups(self, subject: bytes) -> set[bytes]:
        """The queue groups with a member for this subject, on any broker."""
        return {members[0].queue for members in (self.sublist.match(subject) or NO_MATCH).queues}

    def takes_burst(self, subject: bytes) -> bool:
        """Whether `publish_burst` can deliver consecutive messages with this subject: to a few subscriptions, which all stay."""
        match = self.sublist.match(subject)
        if match is None or match.queues or not 0 < len(match.plain) <= _BURST_RECEIVERS_MAX:
            return False
        return not (
            any(sub.limit for sub in match.plain)
            or (self.fanout is not None and self.fanout.waiting)
        )

    def publish_burst(self, burst: list[Publish], exclude: Receiver | None) -> None:
        """`publish` for many messages with one subject."""
        match = self.sublist.match(burst[0].subject)
        for sub in match.plain if match is not None else ():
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
        sub = (
            next((sub for sub in match.plain if sub.client is client), None)
            if match is not None
            else None
        )
        if sub is not None:
            client.receive(sub, reply, b"", header, b"")

    def _choose(
        self, members: tuple[Subscription, ...], exclude: Receiver | None
    ) -> Subscription | None:
        """A random member. If it is excluded, the next one that is not."""
        first = int(self._random() * len(members))
        if members[first].client is not exclude:
            return members[first]
        return next(
            (sub for sub in (*members[first:], *members[:first]) if sub.client is not exclude), None
        )
