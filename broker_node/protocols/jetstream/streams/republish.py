"""`republish`: subscribers, and the stream with the new subject, get each message when it is durable, at most once."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from broker_node.protocols.jetstream.streams.config import Republish
from broker_node.protocols.jetstream.streams.stream_headers import with_place
from broker_node.protocols.jetstream.streams.stream_writer import Step
from broker_node.pubsub.publisher import Terms
from mq9.limits import STREAM_COPY_HOPS_MAX
from mq9.nats.frames import Publish
from mq9.protocol.headers import with_lines, without_lines

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

_PASSED: Final = re.compile(rb"\r\nmq9-republished-by:([^\r\n]*)")
_OF_FIRST_STREAM: Final = re.compile(rb"\r\n(?:Nats-Expected-|Nats-Batch-|Nats-Schedule|mq9-republished-by:)[^\r\n]*")


class Republisher:
    """Sends the new messages of one stream."""

    def __init__(self, stream: Stream, config: Republish) -> None:
        self._stream = stream
        self._transform = config.transform()
        self._is_headers_only = config.headers_only

    def on_added(self, step: Step) -> None:
        """A message is durable."""
        stream, message, name = self._stream, step.message, self._stream.name.encode()
        to, passed = self._transform.apply(message.reply), b" ".join(_PASSED.findall(message.header)).split()
        if not to or not self._is_permitted(to):
            return
        more = b"Nats-Last-Sequence: %d\r\n" % step.previous
        if self._is_headers_only:
            more += b"Nats-Msg-Size: %d\r\n" % len(message.payload)
        header = with_place(message, stream.name, step.seq, stream.time_of(message.create_ms), more)
        payload = b"" if self._is_headers_only else message.payload
        stream.host.publish(Publish(to, b"", header, payload), Terms(path=[*passed, name], deliver=self._deliver))

    def _deliver(self, message: Publish) -> bool:
        """Subscribers get it as they get the messages of consumers."""
        return self._stream.host.outlet.send(message.subject, message.subject, b"", message.header, message.payload)

    def _is_permitted(self, to: bytes) -> bool:
        """The stream publishes with the grants of its author. A stream without an author is older than the grants."""
        mailbox, access = self._stream.mailbox, self._stream.partition.mailboxes.access
        if (author := mailbox.definition.author) is None:
            return not access.has_grants()
        return access.may_later(author, "receive", mailbox.address) and access.may_later(author, "publish", to)


def for_next_stream(message: Publish, path: Sequence[bytes]) -> Publish | None:
    """A message that these streams have republished, as the next one stores it. None: they could pass it on without end."""
    if path[-1] in path[:-1] or len(path) > STREAM_COPY_HOPS_MAX:
        return None
    header = with_lines(without_lines(message.header, _OF_FIRST_STREAM), b"mq9-republished-by: %b\r\n" % b" ".join(path))
    return Publish(message.subject, b"", header, message.payload)
