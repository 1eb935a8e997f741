"""Priority groups: which of the open requests of a pull consumer may get its next message.

    overflow        A request gets messages only while so many are pending, or not acknowledged.
    prioritized     Requests with a lower number get them first.
    pinned_client   One client gets all messages, until it stops pulling.

The messages of a pinned client carry a random id, the *pin*, which the client repeats in its
requests. The pin is not stored, so a new leader chooses the client again.
"""

import secrets
from dataclasses import dataclass
from math import inf
from typing import TYPE_CHECKING, Any, Final

from broker_node.protocols.jetstream.consumers.consumer_config import SECOND_NS

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer

_ACCOUNT: Final = "$G"  # that of nats-server without accounts
_RANK_MAX: Final = 9


@dataclass(slots=True)
class PriorityOptions:
    """The fields of a pull request that concern priorities: its *claim*."""

    group: str
    min_pending: int
    min_ack_pending: int
    rank: int
    pin: str


class Priorities:
    """The rules of one consumer. `pin` is the id of its pinned client, or empty."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self.pin = ""
        self._pinned_ms = 0
        self._pulled_s = 0.0  # The time of the pinned client's latest request.

    def refusal(self, claim: PriorityOptions) -> str:
        """Return the status for a request that does not fit the consumer, or an empty text."""
        config = self._consumer.config
        if (claim.min_pending or claim.min_ack_pending) and config.priority_policy != "overflow":
            return "400 Bad Request - Not a Overflow Priority consumer"
        if claim.pin and config.priority_policy != "pinned_client":
            return "400 Bad Request - Not a Pinned Client Priority consumer"
        if not 0 <= claim.rank <= _RANK_MAX:
            return f"400 Bad Request - Priority must be between 0 and {_RANK_MAX}"
        if config.priority_groups and claim.group not in config.priority_groups:
            if not claim.group:
                return "400 Bad Request - Priority Group missing"
            return "400 Bad Request - Invalid Priority Group"
        return "423 Nats-Pin-Id mismatch" if self.is_outdated(claim) else ""

    def is_outdated(self, claim: PriorityOptions) -> bool:
        """Whether the client believes that it is pinned, and is not."""
        return claim.pin not in ("", self.pin)

    def on_request(self, claim: PriorityOptions, now_s: float) -> None:
        if claim.pin:
            self._pulled_s = now_s

    def rank(self, claim: PriorityOptions) -> float:
        """Return the rank of a request, which is infinite if it must wait.

        The request with the lowest rank gets the next message.
        """
        consumer = self._consumer
        if consumer.config.priority_policy == "prioritized":
            return claim.rank
        if claim.min_pending > 0 or claim.min_ack_pending > 0:
            if 0 < claim.min_pending <= consumer.backlog.count:
                return 0
            return 0 if 0 < claim.min_ack_pending <= len(consumer.unacked.open) else inf
        # Without a pinned client, both ids are empty.
        return 0 if claim.pin == self.pin else inf

    def pin_for_message(self) -> str:
        """The id that the next message must show; empty with the other policies."""
        if self._consumer.config.priority_policy != "pinned_client":
            return ""
        return self.pin or secrets.token_hex(11)

    def on_sent(self, claim: PriorityOptions, pin: str, now_s: float) -> None:
        """Record that a request has got a message with the id `pin`. A new id pins its client."""
        if pin != self.pin:
            self.pin = claim.pin = pin
            self._pulled_s = now_s
            self._pinned_ms = self._consumer.partition.clock.wall_ms()
            self._consumer.advise(
                "ADVISORY.CONSUMER.PINNED",
                "advisory.v1.consumer_group_pinned",
                account=_ACCOUNT,
                group=claim.group,
                pinned_id=pin,
            )

    def unpin(self, reason: str) -> None:
        """Let the next message choose a client."""
        consumer = self._consumer
        if self.pin:
            self.pin = ""
            group = consumer.config.priority_groups[0]
            consumer.advise(
                "ADVISORY.CONSUMER.UNPINNED",
                "advisory.v1.consumer_group_unpinned",
                account=_ACCOUNT,
                group=group,
                reason=reason,
            )
            consumer.wake()

    def tick(self, now_s: float) -> float:
        """Unpin a client that has not pulled for too long. Returns when to look again."""
        due_s = self._pulled_s + self._consumer.config.priority_timeout / SECOND_NS
        if due_s <= now_s:
            self.unpin("timeout")
        return due_s if self.pin else inf

    def info(self) -> dict[str, Any]:
        """The fields for CONSUMER.INFO."""
        consumer = self._consumer
        groups = consumer.config.priority_groups
        if not groups:
            return {}
        group = {"group": groups[0]}
        if self.pin:
            group["pinned_client_id"] = self.pin
            group["pinned_ts"] = consumer.stream.time_of(self._pinned_ms)
        return {"priority_groups": [group]}
