"""Adds events to the audit log of this broker: those of requests, and those that concern no mailbox.

The log consists of one part for each slot (mailbox/audit_log.py). An event about a mailbox or an agent goes to its
slot. Others, such as wrong credentials, go to any slot of the broker to which the client is connected. A broker
without storage sends them to another one (cluster/routing/audit_relay.py).
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Collection
from typing import Final

from broker_node.base.callbacks import Done
from broker_node.base.subjects import subscribed_address, visible_subject
from broker_node.mailbox.audit_log import AuditEvent, AuditLog
from broker_node.partitions.partition import Partition
from broker_node.pubsub.client import Client
from mq9.access.policy import Policy, describe_change
from mq9.access.principal import NO_ACTOR, Actor
from mq9.clock import Clock
from mq9.limits import (
    AUDIT_EVENTS_PER_ROW,
    AUDIT_NETWORKS_MAX,
    AUDIT_REFUSALS_PER_MINUTE_MAX,
    GENERATED_ADDRESS_CHARS,
)
from mq9.protocol.address import HIDDEN, hide_owner_tokens
from mq9.shares import network_of

OMITTED: Final = "OMITTED"  # the command of an event that stands for others
_MINUTE_S: Final = 60.0


class Audit:
    """The audit log of all partitions. So that a hostile client cannot fill it, the refusals of each network are limited."""

    def __init__(
        self, clock: Clock, policy: Policy | None, partitions: Callable[[], Collection[Partition]]
    ) -> None:
        """`policy` is the access document at the start."""
        # gets all events of a broker without storage
        self.relay: Callable[[AuditEvent, Done | None], None] | None = None
        self._clock = clock
        self._document = policy.text if policy is not None else ""
        self._partitions = partitions
        self._refusals: Counter[str] = Counter()  # in this minute, by the network of the client
        self._minute_ends_s = 0.0
        # while this broker serves no partition
        self._waiting: deque[AuditEvent] = deque(maxlen=AUDIT_EVENTS_PER_ROW)

    def add(self, event: AuditEvent, partition: Partition | None = None) -> None:
        """Add an event without a change. `partition`: that of the mailbox or the agent."""
        if event.result and self._is_omitted(network_of(event.actor.address)):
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
        """The broker has refused a connection, a core message or a subscription."""
        self.add(
            AuditEvent(
                actor, command, hide_owner_tokens(visible_subject(subject)).encode(), result=result
            )
        )

    def add_subscription(self, client: Client, subject: bytes) -> None:
        """A client of the v1 dialect gets the messages of a mailbox from now on."""
        address, token = subscribed_address(subject)
        is_secret = len(address) == GENERATED_ADDRESS_CHARS and not token  # see `name_of`
        self.add(
            AuditEvent(client.actor, "MAILBOX.SUBSCRIBE", HIDDEN.encode() if is_secret else address)
        )

    def add_access_request(self, actor: Actor, document: str, change: Done) -> None:
        """A client changes the access document, which is not in the store. So the first event is durable before the change.

        `change` is called then, or if the event cannot be stored. The second event is that of the request, with its result.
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
        """The broker uses this access document from now on, also if somebody has edited the file."""
        document = policy.text if policy is not None else ""
        if document != self._document:
            self.add(
                AuditEvent(
                    NO_ACTOR, "ACCESS.LOAD", detail=describe_change(self._document, document)
                )
            )
            self._document = document

    def _any_log(self) -> AuditLog | None:
        return next((partition.audit for partition in self._partitions()), None)

    def _is_omitted(self, network: str) -> bool:
        """Count a refusal. Returns whether the log contains enough of this network."""
        if network not in self._refusals and len(self._refusals) >= AUDIT_NETWORKS_MAX:
            network = ""
        self._refusals[network] += 1
        return self._refusals[network] > AUDIT_REFUSALS_PER_MINUTE_MAX

    def tick(self) -> None:
        """Call it a few times a second."""
        if self._clock.monotonic_s() >= self._minute_ends_s:
            self._minute_ends_s = self._clock.monotonic_s() + _MINUTE_S
            self.report_omitted()
        audit_log = self._any_log() if self._waiting else None
        while self._waiting and audit_log is not None:
            audit_log.add(self._waiting.popleft())

    def report_omitted(self) -> None:
        """Add the number of refusals that the log does not contain."""
        refusals, self._refusals = self._refusals, Counter()
        for network, count in refusals.items():
            if count > AUDIT_REFUSALS_PER_MINUTE_MAX:
                self.add(
                    AuditEvent(
                        Actor("", "", network), OMITTED, count=count - AUDIT_REFUSALS_PER_MINUTE_MAX
                    )
                )
