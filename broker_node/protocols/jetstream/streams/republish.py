"""The option `republish`: a stream publishes each message again, under a mapped subject.

This happens when the message is durable, at most once, and with the rights of the stream's author.
Subscribers get it, and so does a stream that stores the new subject. That stream can republish it
too, so `mq9-republished-by` lists the streams so far, and ends a cycle.
"""

import re
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.core import Activity, PublishOptions
from broker_node.protocols.jetstream.streams.config import Republish
from broker_node.protocols.jetstream.streams.rights import Permit, to_republish
from broker_node.protocols.jetstream.streams.stream_headers import with_place, with_size
from broker_node.protocols.jetstream.streams.stream_writer import Step
from mq9.common.config.limits import STREAM_COPY_HOPS_MAX
from mq9.nats.frames import Publish
from mq9.protocol import headers
from mq9.protocol.headers import with_lines, without_lines

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

REPUBLISHING: Final = Activity("republish")

_WAITING_BYTES: Final = 1024  # the objects around a message
_PASSED: Final = headers.lines("mq9-republished-by")
# Conditions, batches and schedules concern only the first stream.
_OF_FIRST_STREAM: Final = re.compile(
    rb"\r\n(?:Nats-Expected-|Nats-Batch-|(?i:Nats-Schedule))[^\r\n]*"
)


class Republisher:
    """Sends the new messages of one stream."""

    def __init__(self, stream: Stream, config: Republish) -> None:
        self._stream = stream
        self._author = stream.mailbox.definition.author
        self._access = stream.partition.mailboxes.access
        self._transform = config.transform()
        self._is_headers_only = config.headers_only
        self.permit = Permit(
            stream, REPUBLISHING, to_republish(stream.name, self._transform.pattern)
        )

    def on_added(self, step: Step) -> None:
        """Queue a message for republishing, now that it is durable."""
        if not self._stream.is_closed:
            self.permit.check()  # This only records a stop. `_send` checks each subject.
        self._stream.host.republishing.run(
            self._stream.account, partial(self._send, step), _WAITING_BYTES + step.size_bytes
        )

    def _send(self, step: Step) -> None:
        stream = self._stream
        message = step.message
        name = self._stream.name.encode()
        to = self._transform.apply(message.reply)
        passed = passed_in(message.header)
        if not to or not self._is_permitted(to):
            return
        more = b"Nats-Last-Sequence: %d\r\n" % step.previous
        header = with_place(message, stream.name, step.seq, stream.time_of(message.create_ms), more)
        payload = message.payload
        if self._is_headers_only:
            header = with_size(header, payload)
            payload = b""
        stream.host.publish(Publish(to, b"", header, payload), PublishOptions(path=[*passed, name]))

    def _is_permitted(self, to: bytes) -> bool:
        if self._author is None:
            return True
        return self._access.refusal(self._author, to_republish(self._stream.name, to)) is None


def memory_of(message: Publish) -> int:
    """The bytes of a message that waits in the queue."""
    return _WAITING_BYTES + len(message.subject) + len(message.header) + len(message.payload)


def passed_in(header: bytes) -> list[bytes]:
    """The streams that have passed a message on."""
    return b" ".join([names for _, names in _PASSED.findall(header)]).split()


def for_next_stream(header: bytes, path: Sequence[bytes]) -> bytes:
    """Return the headers with which a stream stores what the streams in `path` have republished.

    The result is empty if the message must be dropped, because they could pass it on without end.
    """
    is_cycle = path[-1] in path[:-1]
    if is_cycle or len(path) > STREAM_COPY_HOPS_MAX:
        return b""
    header = _PASSED.sub(b"", without_lines(header, _OF_FIRST_STREAM))
    return with_lines(header, b"mq9-republished-by: %b\r\n" % b" ".join(path))
