"""Core NATS in a cluster: delivers to local subscribers, then to the brokers with subscribers.

Echo, queue groups and the number of receivers have the same meaning as on a single broker. The
broker on which a message is published decides, for the whole cluster, where each queue group gets
it: from a local member if there is one, and otherwise on one other broker.
"""

import random
from collections.abc import Callable

from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.pubsub.interest import InterestExchange
from broker_node.pubsub.fanout import AT_ONCE_MAX
from broker_node.pubsub.router import INVALID_SUBJECT, CoreRouter
from broker_node.pubsub.sublist import NO_MATCH, Match, Receiver, Subscription
from meta_service.api.v1.peer_pb2 import CoreMessage
from mq9.nats.frames import Publish


@holds(for_sockets="sublist")
class ClusterRouter(CoreRouter):
    """The subscriptions of local clients. `interest` has those on other brokers."""

    __slots__ = ("interest",)

    def __init__(self, hooks: LoopHooks, random_unit: Callable[[], float] = random.random) -> None:
        """`random_unit` returns numbers in [0, 1), which choose the members of queue groups."""
        super().__init__(random_unit)
        self.interest = InterestExchange(self.deliver_here, hooks, random_unit)

    def subscribe(self, sub: Subscription) -> None:
        sub.is_active = True
        self.sublist.add(sub)
        self.interest.on_local_change(sub.subject, sub.queue, 1)

    def unsubscribe(self, sub: Subscription) -> None:
        sub.is_active = False
        if self.sublist.remove(sub):
            self.interest.on_local_change(sub.subject, sub.queue, -1)

    def announce(self) -> None:
        self.interest.send_updates()

    def publish(
        self, subject: bytes, reply: bytes, header: bytes, payload: bytes, exclude: Receiver | None
    ) -> int:
        """Deliver a message in the cluster, except to `exclude`: a publisher that wants no echo.

        Returns the number of receivers, or INVALID_SUBJECT. All plain subscriptions of another
        broker count as one.
        """
        found = self.sublist.match(subject)
        if found is None:
            return INVALID_SUBJECT
        remote = self.interest.match(subject) or NO_MATCH
        count = 0
        served: list[bytes] = []  # the queue groups in which a local member gets the message
        fanout = self.fanout
        # A message for many subscribers takes several time slices. Later ones must not overtake it.
        if fanout is not None and (found.size > AT_ONCE_MAX or fanout.waiting):
            count = self._deliver_in_slices(
                fanout, found, Publish(subject, reply, header, payload), exclude
            )
            if remote.queues:
                served = [
                    members[0].queue for members in found.queues if self._choose(members, exclude)
                ]
            found = NO_MATCH  # Nothing is left for the two loops below.
        for sub in found.plain:
            if sub.client is not exclude:
                sub.client.receive(sub, subject, reply, header, payload)
                count += 1
        for members in found.queues:
            chosen = self._choose(members, exclude)
            if chosen is not None:
                chosen.client.receive(chosen, subject, reply, header, payload)
                served.append(chosen.queue)
        count += len(served)
        if remote is NO_MATCH:
            return count
        message = CoreMessage(subject=subject, reply_to=reply, header=header, payload=payload)
        return count + self.interest.forward(remote, served, message)

    def has_subscribers(self, subject: bytes) -> bool:
        return super().has_subscribers(subject) or self.interest.match(subject) is not NO_MATCH

    def queue_groups(self, subject: bytes) -> set[bytes]:
        local_groups = super().queue_groups(subject)
        remote = self.interest.match(subject) or NO_MATCH
        return local_groups | {members[0].queue for members in remote.queues}

    def takes_burst(self, subject: bytes) -> bool:
        """Refuse a burst with remote subscribers, because `publish_burst` delivers only here."""
        return super().takes_burst(subject) and self.interest.match(subject) is NO_MATCH

    def deliver_here(self, message: CoreMessage) -> None:
        """Deliver a message of another broker to local subscribers.

        If a chosen queue group has no member here any more, the message is lost for it, like a
        message on its way to a client that disconnects.
        """
        found = self.sublist.match(message.subject)
        if found is None or found is NO_MATCH:
            return
        subject, reply = message.subject, message.reply_to
        header, payload = message.header, message.payload
        fanout = self.fanout
        if fanout is not None and (found.size > AT_ONCE_MAX or fanout.waiting):
            names = set(message.queues)
            found = Match(
                found.plain if message.plain else (),
                tuple(each for each in found.queues if each[0].queue in names),
            )
            self._deliver_in_slices(
                fanout, found, Publish(subject, reply, header, payload), None, begins_now=False
            )
            return
        if message.plain:
            for sub in found.plain:
                sub.client.receive(sub, subject, reply, header, payload)
        queues = message.queues
        if not queues:
            return
        for members in found.queues:
            if members[0].queue in queues:
                chosen = members[int(self._random() * len(members))]
                chosen.client.receive(chosen, subject, reply, header, payload)
