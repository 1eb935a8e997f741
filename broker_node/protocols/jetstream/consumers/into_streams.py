"""A stream stores what a consumer delivers to one of its subjects, as it stores what another stream republishes."""

from __future__ import annotations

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

_WINDOW_BYTES: Final = 256 * 1024  # for one subject, that its stream has not confirmed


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
        self._outlet, self._directory, self._access, self._store = outlet, directory, access, store
        self._unconfirmed: Counter[bytes] = Counter()  # bytes, by subject
        directory.on_subject = outlet.wake

    def stream_of(self, to: bytes) -> bytes:
        """The stream that stores deliveries to this subject; empty if there is none."""
        return (
            b""
            if to.startswith(INBOX_PREFIX) or self._access.has_grants()
            else self._directory.stream_of(to)
        )

    def has_subscriber(self, to: bytes) -> bool:
        """Whether a stream takes deliveries to this subject, and names it without a wildcard.

        As for a subscription, a subject with a wildcard does not start a push consumer.
        """
        return bool(self.stream_of(to)) and self._directory.has_literal(to)

    def refusal(self, to: bytes) -> str:
        """Why the stream that names this subject gets no deliveries; empty if it does, or if there is none."""
        is_refused = self._directory.has_literal(to) and not self.stream_of(to)
        return (
            "with grants, or through an inbox, a consumer cannot deliver into a stream: use `sources`"
            if is_refused
            else ""
        )

    def is_ready(self, to: bytes) -> bool:
        return self._unconfirmed.get(to, 0) < _WINDOW_BYTES

    def send(self, message: Outgoing) -> bool:
        """Returns whether a stream has the subject. It gets no statuses, and nothing that goes round in a circle."""
        to, subject, reply, header, payload = message
        if not (stream := self.stream_of(to)) or not reply.startswith(JS_ACK_PREFIX):
            return False
        _, _, origin, _, _, seq, _, time_ns, _ = reply.split(b".")
        stored, time = (
            StoredMessage(
                create_ms=0,
                expires_ms=0,
                header=header,
                key=b"",
                tags=b"",
                reply=subject,
                payload=payload,
            ),
            timestamp(int(time_ns) // MILLISECOND_NS),
        )
        if header := for_next_stream(
            with_place(stored, origin.decode(), int(seq), time, b""), [*passed_in(header), origin]
        ):
            size = memory_of(copy := Publish(to, subject, header, payload))
            self._unconfirmed[to] += size
            self._store(copy, stream, partial(self._on_stored, to, size))
        return True

    def _on_stored(self, to: bytes, size: int, *_: bytes) -> None:
        self._unconfirmed[to] -= size
        if not self._unconfirmed[to]:
            del self._unconfirmed[to]
        self._outlet.wake(to)
