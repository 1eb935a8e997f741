"""Fast batches: messages are stored as they arrive, and one reply confirms many of them.

Such a batch is not atomic. The reply subject of each message is
`PREFIX.ID.FLOW.GAPS.NUMBER.OPERATION.$FI`, and a message can cause several replies, or none:

    ack         confirms the messages up to a number, and says after how many the next one comes
    gap         the client has skipped numbers
    err         the stream has rejected a message
    (no type)   the batch has ended, with this last sequence and count

A gap or a rejection ends the batch, unless GAPS is `ok`. A repeated number always ends it, except
in a ping. All replies wait for the commit of the earlier messages, so a confirmation means that
they are durable.
"""

from enum import IntEnum
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from broker_node.protocols.jetstream.streams.api_levels import check_required_level
from broker_node.protocols.jetstream.streams.drafts import (
    Draft,
    Publication,
    check_draft,
    is_duplicate,
    store_draft,
)
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.open_batches import Batch, BatchKey
from broker_node.protocols.jetstream.streams.stream_headers import number_in
from mq9.common.config.limits import STREAM_BATCH_ID_BYTES_MAX, STREAM_FLOW_MESSAGES_MAX
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.core import Request
    from broker_node.protocols.jetstream.streams.stream import Stream

Replies = list[dict[str, object]]

REPLY_END: Final = b".$FI"
_TOKENS: Final = 7
_DEFAULT_FLOW: Final = 10


class _Operation(IntEnum):
    START = 0
    APPEND = 1
    COMMIT = 2  # ends the batch, and is stored
    END = 3  # ends the batch, and is not stored
    PING = 4  # has the number of the last message


class _BatchReplySubject(NamedTuple):
    """A parsed reply subject."""

    id: bytes
    flow_max: int  # the client wants a confirmation after at most so many messages
    permits_gaps: bool
    number: int  # of the message in its batch, from 1
    operation: _Operation


def add(request: Request, stream: Stream, publication: Publication, reply: bytes) -> None:
    """Process a message of a fast batch, and store it without waiting for the rest."""
    if not stream.config.allow_batched:
        raise JetStreamError(400, 10205, "batch publish is disabled")
    order = _parse(reply)
    batch = _batch_of(request, stream, order)
    replies: Replies = []
    try:
        check_required_level(publication.message.header)
        draft = _advance(stream, batch, order, publication, replies)
    except Mq9Error:
        stream.batches.end(batch)
        raise
    done = partial(_reply, request, stream, batch, replies)
    if draft is None:
        stream.writer.commit(done, 0)
        return
    try:
        store_draft(stream, draft, done)
    except Mq9Error:  # a corrupt row: no later confirmation may include this message
        stream.batches.end(batch)
        raise


def _parse(reply: bytes) -> _BatchReplySubject:
    tokens = reply.rsplit(b".", _TOKENS - 1)
    if len(tokens) != _TOKENS:
        raise _invalid_pattern()
    _, batch_id, flow_text, gaps, number_text, operation_text, _ = tokens
    number = number_in(number_text)
    operation = number_in(operation_text)
    if gaps not in (b"ok", b"fail") or not 0 <= operation <= _Operation.PING:
        raise _invalid_pattern()
    lowest = 2 if operation in (_Operation.APPEND, _Operation.END) else 1
    is_number_valid = number == 1 if operation == _Operation.START else number >= lowest
    if not is_number_valid:
        raise _invalid_pattern()
    flow = number_in(flow_text)
    flow_max = flow if flow > 0 else _DEFAULT_FLOW
    return _BatchReplySubject(batch_id, flow_max, gaps == b"ok", number, _Operation(operation))


def _invalid_pattern() -> JetStreamError:
    return JetStreamError(400, 10206, "batch publish pattern is invalid")


def _batch_of(request: Request, stream: Stream, order: _BatchReplySubject) -> Batch:
    """Return the open batch of a message, or begin one if the message has the number 1."""
    if len(order.id) > STREAM_BATCH_ID_BYTES_MAX:
        raise JetStreamError(400, 10207, "batch publish ID is invalid")
    user = request.author.name if request.author is not None else ""
    key = BatchKey(is_atomic=False, user=user, id=order.id)
    if (batch := stream.batches.find(key)) is not None:
        return batch
    if order.number != 1:
        raise JetStreamError(400, 10208, "batch publish ID unknown")
    if (batch := stream.batches.begin(key, request.account.name)) is None:
        raise JetStreamError(429, 10211, "batch publish too many inflight")
    batch.flow = _flow(stream, batch, order)
    return batch


def _flow(stream: Stream, batch: Batch, order: _BatchReplySubject) -> int:
    """Return how many messages of a fast batch one reply confirms.

    Each account has the same share, however many batches the others have.
    """
    fast = stream.batches.fast
    share = STREAM_FLOW_MESSAGES_MAX // len(fast) // fast[batch.account]
    return min(order.flow_max, max(share, 1))


def _advance(
    stream: Stream,
    batch: Batch,
    order: _BatchReplySubject,
    publication: Publication,
    replies: Replies,
) -> Draft | None:
    """Count the message in its batch, and add its replies. Returns what the stream must store."""
    operation = order.operation
    is_ping = order.operation is _Operation.PING
    # The number that the batch must have reached if no message is lost.
    expected = max(order.number, batch.last) if is_ping else order.number - 1
    has_gap = expected > batch.last
    is_repeated = expected < batch.last
    if has_gap:
        replies.append({"type": "gap", "last_seq": batch.last + 1, "seq": expected + 1})
    if is_repeated or (has_gap and not order.permits_gaps):
        _end(stream, batch, replies)
        return None
    batch.last = expected
    if operation is _Operation.START:
        replies.append({"type": "ack", "seq": 0, "msgs": batch.flow})
    is_last = operation in (_Operation.COMMIT, _Operation.END)
    draft = None
    if not is_ping and operation is not _Operation.END:
        try:
            if not is_duplicate(stream, publication.options):
                draft = check_draft(stream, publication)
                batch.seq = stream.mailbox.last_id + 1
        except JetStreamError as refusal:
            if is_last or not order.permits_gaps:
                _end_with_refusal(stream, batch, order.number, refusal, replies)
                return None
            replies.append({"type": "err", "seq": order.number, "error": refusal.body})
        batch.last = order.number
    if is_last:
        _end(stream, batch, replies)
    elif is_ping or batch.last >= batch.confirmed + batch.flow:
        # A confirmation advances by a multiple of the flow.
        batch.confirmed = batch.last - (batch.last - batch.confirmed) % batch.flow
        batch.flow = _flow(stream, batch, order)
        replies.append({"type": "ack", "seq": batch.confirmed, "msgs": batch.flow})
    return draft


def _end(stream: Stream, batch: Batch, replies: Replies) -> None:
    stream.batches.end(batch)
    replies.append(
        {"stream": stream.name, "seq": batch.seq, "batch": batch.name, "count": batch.last}
    )


def _end_with_refusal(
    stream: Stream, batch: Batch, number: int, refusal: JetStreamError, replies: Replies
) -> None:
    """End a batch at a rejected message. The first one gets the reply of a single publication."""
    if number == 1:
        stream.batches.end(batch)
        replies.append({"error": refusal.body, "stream": stream.name, "seq": 0})
    else:
        replies.append({"type": "err", "seq": number, "error": refusal.body})
        _end(stream, batch, replies)


def _reply(
    request: Request,
    stream: Stream,
    batch: Batch,
    replies: Replies,
    failure: Mq9Error | None,
    _: int,
) -> None:
    if failure is not None:
        stream.batches.end(batch)
        request.fail(failure)
        return
    for reply in replies:
        request.respond(msgspec.json.encode(reply))
    request.end()
