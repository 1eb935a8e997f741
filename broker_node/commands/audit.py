"""Adds events to the audit log of this broker: those of requests, and those without a mailbox.

The log has one part for each slot (mailbox/audit_log.py). An event about a mailbox or an agent goes
to its slot. Other events, such as wrong credentials, go to any slot of the broker to which the
client is connected. A broker without storage sends them to another broker
(cluster/routing/audit_relay.py).

A hostile client must not be able to fill the log. So each network gets a limited number of refusals
in a minute, and one event then says how many were omitted.
"""

from collections import Counter, deque
from collections.abc import Callable, Collection
from typing import Final

from broker_node.access.rules.policy import Policy, describe_change
from broker_node.access.rules.principal import NO_ACTOR, Actor
from broker_node.base.callbacks import Done
from broker_node.base.subjects import subscribed_address, visible_subject
from broker_node.mailbox.audit_log import AuditEvent, AuditLog
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from mq9.common.base.clock import Clock
from mq9.common.base.shares import network_of
from mq9.common.config.limits import (
    AUDIT_EVENTS_PER_ROW,
    AUDIT_NETWORKS_MAX,
    AUDIT_REFUSALS_PER_MINUTE_MAX,
    GENERATED_ADDRESS_CHARS,
)
from mq9.protocol.address import HIDDEN, hide_owner_tokens

OMITTED: Final = "OMITTED"  # The command in the event that counts omitted refusals.
_MINUTE_S: Final = 60.0


class Audit:
    """The entrance to the audit logs of all partitions of a broker."""

    def __init__(
        self, clock: Clock, policy: Policy | None, partitions: Callable[[], Collection[Partition]]
    ) -> None:
        """`policy` is the access document at the start."""
        # On a broker without storage, this function gets all events.
        self.relay: Callable[[AuditEvent, Done | None], None] | None = None
        self._clock = clock
        self._document = policy.text if policy is not None else ""
        self._partitions = partitions
        self._refusals: Counter[str] = Counter()  # Those of this minute, by the client's network.
        self._minute_ends_s = 0.0
        # Events wait here while this broker serves no partition.
        self._waiting: deque[AuditEvent] = deque(maxlen=AUDIT_EVENTS_PER_ROW)

    def add(self, event: AuditEvent, partition: Partition | None = None) -> None:
        """Add an event that belongs to no change. `partition` is that of its mailbox or agent."""
        is_refusal = event.result  # The event of a successful request has no result.
        if is_refusal and self._count_refusal(network_of(event.actor.address)):
            return
        audit_log = partition.audit if partition is not None else None
        if audit_log is None or audit_log.is_closed:
            audit_log = self._any_log()
        if self.relay is not None:
            self.relay(event, None)
        elif audit_log is None:
            self._waiting.append(event)
        else:
            audit_log.add(event)

    def add_refusal(
        self, actor: Actor, command: str, subject: bytes = b"", result: str = "FORBIDDEN"
    ) -> None:
        """Record that the broker has refused a connection, a core message or a subscription."""
        target = hide_owner_tokens(visible_subject(subject)).encode()
        self.add(AuditEvent(actor, command, target, result=result))

    def add_subscription(self, client: Client, subject: bytes) -> None:
        """Record that a client of the v1 dialect gets the messages of a mailbox from now on."""
        address, token = subscribed_address(subject)
        # A generated address without an owner token is itself the secret: see `name_of`.
        is_secret = len(address) == GENERATED_ADDRESS_CHARS and not token
        target = HIDDEN.encode() if is_secret else address
        self.add(AuditEvent(client.actor, "MAILBOX.SUBSCRIBE", target))

    def add_access_request(self, actor: Actor, document: str, change: Done) -> None:
        """Record a request to change the access document, and then call `change`.

        The document is not in the store, so its change cannot share a commit with an event. Instead
        there are two events. This one is durable before the change, and `change` gets the error if
        it cannot be stored. The second event is that of the request, with its result.
        """
        event = AuditEvent(
            actor,
            "ACCESS.SET",
            result="REQUESTED",
            detail=describe_change(self._document, document),
        )
        audit_log = self._any_log()
        if self.relay is not None:
            self.relay(event, change)
        elif audit_log is None:
            self._waiting.append(event)
            change(None)
        else:
            audit_log.add_change(event, change)

    def on_access_changed(self, policy: Policy | None) -> None:
        """Record that the broker uses another access document, also after an edit of the file."""
        document = policy.text if policy is not None else ""
        if document == self._document:
            return
        detail = describe_change(self._document, document)
        self.add(AuditEvent(NO_ACTOR, "ACCESS.LOAD", detail=detail))
        self._document = document

    def _any_log(self) -> AuditLog | None:
        return next((partition.audit for partition in self._partitions()), None)

    def _count_refusal(self, network: str) -> bool:
        """Count a refusal, and return whether it exceeds the limit of its network."""
        if network not in self._refusals and len(self._refusals) >= AUDIT_NETWORKS_MAX:
            network = ""  # All further networks share one counter.
        self._refusals[network] += 1
        return self._refusals[network] > AUDIT_REFUSALS_PER_MINUTE_MAX

    def tick(self) -> None:
        """Begin the next minute, and store waiting events. Call this a few times a second."""
        if self._clock.monotonic_s() >= self._minute_ends_s:
            self._minute_ends_s = self._clock.monotonic_s() + _MINUTE_S
            self.report_omitted()
        audit_log = self._any_log() if self._waiting else None
        while self._waiting and audit_log is not None:
            audit_log.add(self._waiting.popleft())

    def report_omitted(self) -> None:
        """Add an event for each network with the number of its omitted refusals."""
        refusals, self._refusals = self._refusals, Counter()
        for network, count in refusals.items():
            omitted = count - AUDIT_REFUSALS_PER_MINUTE_MAX
            if omitted > 0:
                self.add(AuditEvent(Actor("", "", network), OMITTED, count=omitted))
