"""Sends the messages of a push consumer, with heartbeats, flow control and a rate limit.

In each of its steps, the consumer calls `begin`, then `is_ready` and `send` for each message, and
finally `tick`.

With flow control, the sender stops when more than CONSUMER_FLOW_BYTES are not confirmed. At half
of that, it sends a request among the messages, whose answer confirms all bytes before it. At most
one request is open, and each heartbeat names it again.
"""

import secrets
from math import inf
from typing import TYPE_CHECKING, Final

from broker_node.protocols.jetstream.consumers.consumer_config import SECOND_NS
from broker_node.protocols.jetstream.consumers.rights import PUSH_CONSUMER, DeliveryPermit
from broker_node.protocols.jetstream.consumers.scheduling import Work
from mq9.common.config.limits import CONSUMER_FLOW_BYTES

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.consumers.consumer import Consumer

HEARTBEAT: Final = (
    b"NATS/1.0 100 Idle Heartbeat\r\nNats-Last-Consumer: %d\r\nNats-Last-Stream: %d\r\n%b\r\n"
)
_FLOW_REQUEST: Final = b"NATS/1.0 100 FlowControl Request\r\n\r\n"
_DELETED: Final = b"NATS/1.0 409 Consumer Deleted\r\n\r\n"
# The longest time between two offers to subscribers that may not read the stream.
_REFUSED_S_MAX: Final = 30.0
_BURST_S: Final = 0.1  # With a rate limit, the bytes of this time can be sent at once.


class PushSender:
    """Sends the messages of a push consumer.

    `is_wanted` says whether a client subscribes to the deliver subject.
    """

    waiting: Final = 0  # only pull consumers have requests

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._outlet = consumer.stream.host.outlet
        self._to = consumer.config.deliver_subject.encode()
        self.is_wanted = False
        self._is_refused = False  # No subscriber may read the stream.
        self._is_stopped = False  # The author lacks a right.
        self._permit: DeliveryPermit | None = None
        self._delivered_s = consumer.now_s()  # The time of the latest message.
        self._sent_s = 0.0  # The time of the latest message or heartbeat.
        self._rate_bps = 0  # Bits per second, or 0 without a limit.
        self._rate_s = 0.0  # The rate limit permits the next message at this time.
        self._flow_bytes = 0  # The bytes that are sent, and not confirmed.
        self._asked_bytes = 0  # The part of them before the open flow control request.
        self._flow_subject = b""  # The reply subject of that request, or empty without one.
        self._outlet.watch(self._to, consumer.wake)
        self.on_configured()

    def on_configured(self) -> None:
        """Deliver with the present rate limit, and the rights of the present author."""
        consumer = self._consumer
        author = consumer.record.author
        if self._rate_bps != consumer.config.rate_limit_bps:
            self._rate_bps = consumer.config.rate_limit_bps
            self._rate_s = 0.0
        if self._permit is not None:
            self._permit.close()
        if author is None:
            self._permit = None
        else:
            self._permit = DeliveryPermit(consumer, PUSH_CONSUMER, consumer.name, author, self._to)

    def check_rights(self) -> bool:
        return self._permit is None or self._permit.check()

    def close(self, *, is_deleted: bool) -> Work:
        self._outlet.unwatch(self._to, self._consumer.wake)
        # A client without heartbeats does not expect a status.
        if is_deleted and self._consumer.config.idle_heartbeat and self.check_rights():
            self._send_status(_DELETED)
        if self._permit is not None:
            self._permit.close()
        yield 1

    def refer_weakly(self, consumer: Consumer) -> None:
        """End the cycles with the closed consumer. No callback of this sender is pending."""
        self._consumer = consumer
        self._permit = None

    def has_client(self) -> bool:
        """Update and return `is_wanted`: whether a client subscribes without a wildcard."""
        queue = self._consumer.config.deliver_group.encode()
        has_interest = self._outlet.has_subscriber(self._to, queue)
        if has_interest != self.is_wanted:
            self.is_wanted = has_interest
            self._sent_s = self._consumer.active_s = self._consumer.now_s()
            # A new subscriber knows nothing of earlier flow control requests.
            self._flow_bytes = 0
            self._flow_subject = b""
            if has_interest and self._may_have_gap():
                # An immediate heartbeat shows the gap, and the client creates a new consumer.
                self._sent_s = -inf
        return has_interest

    def _may_have_gap(self) -> bool:
        """Whether this is an ordered consumer, and it or its client has changed the broker."""
        consumer = self._consumer
        is_ordered = consumer.config.ack_policy == "none" and not consumer.config.durable_name
        is_in_cluster = consumer.partition.shard is not None
        may_have_delivered = consumer.is_loaded or consumer.unacked.consumer_seq > 0
        return is_ordered and is_in_cluster and may_have_delivered

    def begin(self) -> None:
        """Begin a step: check the grants and the subscriptions, which may have changed."""
        self._is_stopped = not self.check_rights()
        self._is_refused = False
        self.has_client()

    def is_ready(self, now_s: float) -> bool:
        """Whether a message can be sent now."""
        if self._is_refused or self._is_stopped or not self.is_wanted:
            return False
        is_throttled = self._flow_bytes > CONSUMER_FLOW_BYTES or self._rate_s > now_s
        return not is_throttled and self._outlet.is_ready(self._to)

    def send(
        self, subject: bytes, reply: bytes, header: bytes, payload: bytes, now_s: float
    ) -> bool:
        """Send a message to the deliver subject, and return whether a client gets it."""
        if not self._outlet.send(self._to, subject, reply, header, payload):
            self._is_refused = True
            return False
        size = len(subject) + len(reply) + len(header) + len(payload)
        self._sent_s = self._delivered_s = now_s
        if self._rate_bps:
            self._rate_s = max(self._rate_s, now_s - _BURST_S) + 8 * size / self._rate_bps
        if self._consumer.config.flow_control:
            self._flow_bytes += size
            self._ask_if_due()
        return True

    def _ask_if_due(self) -> None:
        """Send a flow control request if none is open, and half of the window is used."""
        if not self._flow_subject and 2 * self._flow_bytes > CONSUMER_FLOW_BYTES:
            consumer = self._consumer
            self._flow_subject = (
                f"$JS.FC.{consumer.stream.name}.{consumer.name}.{secrets.token_hex(4)}".encode()
            )
            self._asked_bytes = self._flow_bytes
            self._send_status(_FLOW_REQUEST, self._flow_subject)

    def on_flow_answer(self, token: bytes) -> None:
        """Record that the client has processed the messages before a flow control request."""
        if self._flow_subject.endswith(b"." + token):
            self._flow_bytes -= self._asked_bytes
            self._flow_subject = b""
            self._consumer.wake()

    def tick(self, now_s: float) -> float:
        """End a step: send a heartbeat if it is due. Returns when the next step is needed."""
        if not self.is_wanted or self._is_stopped:
            return inf
        self._ask_if_due()
        next_s = self._rate_s if self._rate_s > now_s else inf
        if self._is_refused:  # A subscriber can get the grant later. The pause doubles each time.
            next_s = now_s + min(1 + now_s - self._delivered_s, _REFUSED_S_MAX)
        interval_s = self._consumer.config.idle_heartbeat / SECOND_NS
        if not interval_s:
            return next_s
        if self._sent_s + interval_s <= now_s:
            self._sent_s = now_s
            self._send_heartbeat()
        return min(next_s, self._sent_s + interval_s)

    def _send_heartbeat(self) -> None:
        stalled = b""
        if not self._flow_subject.isascii():
            # A header cannot name this subject, so the request itself is repeated.
            self._send_status(_FLOW_REQUEST, self._flow_subject)
        elif self._flow_subject:
            stalled = b"Nats-Consumer-Stalled: %b\r\n" % self._flow_subject
        unacked = self._consumer.unacked
        self._send_status(HEARTBEAT % (unacked.consumer_seq, unacked.after, stalled))

    def _send_status(self, header: bytes, reply: bytes = b"") -> None:
        self._outlet.send(self._to, self._to, reply, header, b"")
