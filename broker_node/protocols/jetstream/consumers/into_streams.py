"""Lets a stream store what a consumer delivers to one of its subjects.

The stream gets such a delivery like a message that another stream republishes: its headers name
the origin, and the streams that it has passed. The consumer waits while too many bytes are not
confirmed, as it does for a slow client.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Final

from broker_node.core import INBOX_PREFIX, JS_ACK_PREFIX, AccessControl, Replied, holds
from broker_node.protocols.jetstream.consumers.outlet import Outgoing, Outlet
from broker_node.protocols.jetstream.streams.config import MILLISECOND_NS, timestamp
from broker_node.protocols.jetstream.streams.directory import Directory
from broker_node.protocols.jetstream.streams.republish import for_next_stream, memory_of, passed_in
from broker_node.protocols.jetstream.streams.stream_headers import with_place
from mq9.nats.frames import Publish
from mq9.protocol.message import StoredMessage

_WINDOW_BYTES: Final = 256 * 1024  # The unconfirmed bytes of one subject.


@holds(for_requests="_unconfirmed")
class IntoStreams:
    """Passes the deliveries of consumers to the streams that have their subjects.

    With access control, no stream gets deliveries, because its readers may lack the right to read
    the stream of the consumer.
    """

    def __init__(
        self,
        outlet: Outlet,
        directory: Directory,
        access: AccessControl,
        store: Callable[[Publish, bytes, Replied], None],
    ) -> None:
        self._outlet = outlet
        self._directory = directory
        self._access = access
        self._store = store
        self._unconfirmed: Counter[bytes] = Counter()  # bytes, by subject
        directory.on_subject = outlet.wake

    def stream_of(self, to: bytes) -> bytes:
        """The stream that stores deliveries to this subject; empty if there is none."""
        if to.startswith(INBOX_PREFIX) or self._access.has_grants():
            return b""
        return self._directory.stream_of(to)

    def has_subscriber(self, to: bytes) -> bool:
        """Whether a stream takes deliveries to this subject, and names it without a wildcard.

        As for a subscription, a subject with a wildcard does not start a push consumer.
        """
        return bool(self.stream_of(to)) and self._directory.has_literal(to)

    def refusal(self, to: bytes) -> str:
        """Return why a stream that names this subject gets no deliveries, or an empty text."""
        if not self._directory.has_literal(to) or self.stream_of(to):
            return ""
        return "with grants, or through an inbox, a consumer cannot deliver into a stream: use `sources`"

    def is_ready(self, to: bytes) -> bool:
        return self._unconfirmed.get(to, 0) < _WINDOW_BYTES

    def send(self, message: Outgoing) -> bool:
        """Pass a delivery to the stream that has its subject, and return whether there is one.

        The stream gets no statuses, and nothing that goes round in a circle.
        """
        to, subject, reply, header, payload = message
        stream = self.stream_of(to)
        if not stream or not reply.startswith(JS_ACK_PREFIX):
            return False
        # $JS.ACK.STREAM.CONSUMER.DELIVERIES.SEQUENCE.CONSUMER_SEQUENCE.TIME.PENDING
        _, _, origin, _, _, seq, _, time_ns, _ = reply.split(b".")
        stored = StoredMessage(
            create_ms=0,
            expires_ms=0,
            header=header,
            key=b"",
            tags=b"",
            reply=subject,  # A stream stores the subject in this field.
            payload=payload,
        )
        time = timestamp(int(time_ns) // MILLISECOND_NS)
        header_with_origin = with_place(stored, origin.decode(), int(seq), time, b"")
        passed_streams = [*passed_in(header), origin]
        if next_header := for_next_stream(header_with_origin, passed_streams):
            # `to` selects the stream, which stores the copy under its original `subject`.
            copy = Publish(to, subject, next_header, payload)
            size = memory_of(copy)
            self._unconfirmed[to] += size
            self._store(copy, stream, partial(self._on_stored, to, size))
        return True

    def _on_stored(self, to: bytes, size: int, *_: bytes) -> None:
        self._unconfirmed[to] -= size
        if not self._unconfirmed[to]:
            del self._unconfirmed[to]
        self._outlet.wake(to)
