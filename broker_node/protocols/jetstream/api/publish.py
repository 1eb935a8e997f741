"""Handles a publication to a stream, on the leader of that stream.

The message gets its final subject, and passes `admit`. Then it joins its batch, is answered as a
duplicate, or is checked and staged (../streams/drafts.py). The acknowledgement follows the commit.
Simple publications usually take the fast path of bursts.py instead.
"""

from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.core import Offer, Origin, admit
from broker_node.protocols.jetstream.api import atomic_batches, fast_batches
from broker_node.protocols.jetstream.api.calls import ALWAYS_ANSWERED, REPUBLISHED, ParsedSubject
from broker_node.protocols.jetstream.streams.drafts import Publication, check_draft, store_draft
from broker_node.protocols.jetstream.streams.errors import JetStreamError, stream_not_found
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.protocols.jetstream.streams.storing import ID_START, Options, check_message
from broker_node.protocols.jetstream.streams.stream_headers import (
    options_in,
    without_status,
    without_wide_rollup,
)
from broker_node.protocols.jetstream.streams.streams import Streams
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.core import Request
    from broker_node.protocols.jetstream.streams.stream import Stream

_NO_OPTIONS: Final[Options] = {}
# The reply subjects of the broker's own publications, which always get their reply.
_OF_BROKER: Final = (ALWAYS_ANSWERED, REPUBLISHED)

# The connection has checked the grant `publish`.
PUBLICATION: Final = Origin(
    name="a stream", permits=None, grant=None, policy="request", can_review=False
)
# The first stream has cleaned the headers, and has checked the grants of its author.
_REPUBLISHED: Final = Origin(
    name="a stream", permits=None, grant=None, policy="request", can_review=False, is_clean=True
)


def publish(request: Request, call: ParsedSubject) -> None:
    """Store the message of a request under the subject `call.rest`."""
    stream = request.partition.parts[Streams].find(call.stream)
    subject = call.rest
    reply = request.reply_to
    original = b""
    # The delivery of a consumer appends the subject under which it is stored.
    if reply.startswith(REPUBLISHED):
        original = reply.removeprefix(REPUBLISHED)
        reply = REPUBLISHED
    _check_subject(request, stream, subject, reply)
    subject = original or subject
    if stream.transform is not None:
        subject = stream.transform.apply(subject) or subject
    origin = _REPUBLISHED if reply == REPUBLISHED else PUBLICATION
    header = without_status(request.header) if request.header else b""
    if origin is _REPUBLISHED and request.broker.access.has_grants():
        header = without_wide_rollup(subject, header)
    offer = Offer(
        origin,
        stream.mailbox,
        request.argument,
        header=header,
        reply=b"",
        payload=request.payload,
        author=request.author,
        request=request,
    )
    message = admit(request.partition.mailboxes, offer)
    header = message.header
    if stream.config.no_ack and reply not in _OF_BROKER:
        request.reply_to = b""  # the empty reply still ends a forwarded request
    options = options_in(header) if header else _NO_OPTIONS
    publication = Publication(subject, message, options, call.rest)
    try:
        check_message(stream, subject, header, request.payload, options)
        if reply.endswith(fast_batches.REPLY_END):
            fast_batches.add(request, stream, publication, reply)
        elif b"Nats-Batch-Id" in options:
            atomic_batches.add(request, stream, publication)
        else:
            if options and _reply_if_duplicate(request, stream, options):
                return
            draft = check_draft(stream, publication)
            store_draft(stream, draft, partial(_acknowledge, request, stream, draft.total))
    except JetStreamError as refusal:
        # The reason may be a staged change, so the error waits until the client can read it.
        if stream.mailbox.staged_ops:
            stream.writer.commit(_refuse, request, refusal)
        else:
            request.fail(refusal)


def _check_subject(request: Request, stream: Stream, subject: bytes, reply: bytes) -> None:
    """Raise 10059 unless the stream has the subject, and its author may still store it."""
    if not stream.accepted.matches(subject):
        raise stream_not_found()
    if stream.may_store(subject):
        return
    # The publisher gets what it would get without the stream: "no responders", or no reply from the
    # broker if the subject has a subscriber.
    if reply not in _OF_BROKER and request.broker.parts[StreamHost].has_subscribers(subject):
        request.reply_to = b""
    raise stream_not_found()


def _reply_if_duplicate(request: Request, stream: Stream, options: Options) -> bool:
    msg_id = options.get(b"Nats-Msg-Id")
    if msg_id is None:
        return False
    done = partial(_on_duplicate, request, stream)
    return stream.partition.writer.reply_if_duplicate(stream.mailbox, ID_START + msg_id, done)


def _acknowledge(
    request: Request, stream: Stream, total: int | None, failure: Mq9Error | None, seq: int
) -> None:
    body = {"stream": stream.name, "seq": seq}
    if total is not None:
        body["val"] = str(total)
    request.finish(failure, msgspec.json.encode(body))


def _on_duplicate(
    request: Request, stream: Stream, failure: Mq9Error | None, seq: int, _: bool
) -> None:
    request.finish(
        failure, msgspec.json.encode({"stream": stream.name, "seq": seq, "duplicate": True})
    )


def _refuse(failure: Mq9Error | None, request: Request, refusal: JetStreamError) -> None:
    request.fail(failure or refusal)
