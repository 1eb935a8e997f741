"""Fast batches: messages are stored as they arrive, and one reply confirms many of them. A batch is not atomic.

The reply subject of each message is `PREFIX.ID.FLOW.GAPS.NUMBER.OPERATION.$FI`. All replies wait for the commit of the earlier
messages, so a confirmation means that they are durable.
"""

from __future__ import annotations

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
from mq9.errors import Mq9Error
from mq9.limits import STREAM_BATCH_ID_BYTES_MAX, STREAM_FLOW_MESSAGES_MAX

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
    COMMIT = 2
    END = 3  # ends the batch, and is not stored
    PING = 4  # has the number of the last message


class _BatchReplySubject(NamedTuple):
    """A parsed reply subject."""

    id: bytes
    flow_max: int
    permits_gaps: bool
    number: int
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
    except Mq9Error:  # a damaged row: no later confirmation may include this message
        stream.batches.end(batch)
        raise


def _parse(reply: bytes) -> _BatchReplySubject:
    tokens = reply.rsplit(b".", _TOKENS - 1)
    if len(tokens) == _TOKENS:
        _, batch_id, flow, gaps, number_text, operation_text, _ = tokens
        number, operation = number_in(number_text), number_in(operation_text)
        lowest = 2 if operation in (_Operation.APPEND, _Operation.END) else 1
        is_number_valid = number == 1 if operation == _Operation.START else number >= lowest
        if gaps in (b"ok", b"fail") and 0 <= operation <= _Operation.PING and is_number_valid:
            return _BatchReplySubject(
                batch_id,
                max(number_in(flow), 0) or _DEFAULT_FLOW,
                gaps == b"ok",
                number,
                _Operation(operation),
            )
    raise JetStreamError(400, 10206, "batch publish pattern is invalid")


def _batch_of(request: Request, stream: Stream, order: _BatchReplySubject) -> Batch:
    if len(order.id) > STREAM_BATCH_ID_BYTES_MAX:
        raise JetStreamError(400, 10207, "batch publish ID is invalid")
    key = BatchKey(False, request.author.name if request.author is not None else "", order.id)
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
    return min(order.flow_max, max(STREAM_FLOW_MESSAGES_MAX // len(fast) // fast[batch.account], 1))


def _advance(
    stream: Stream,
    batch: Batch,
    order: _BatchReplySubject,
    publication: Publication,
    replies: Replies,
) -> Draft | None:
    """Count the message in its batch, and add its replies. Returns what the stream must store."""
    operation, is_ping = order.operation, order.operation is _Operation.PING
    before = max(order.number, batch.last) if is_ping else order.number - 1
    if before > batch.last:
        replies.append({"type": "gap", "last_seq": batch.last + 1, "seq": before + 1})
    is_last = before < batch.last or (before > batch.last and not order.permits_gaps)
    draft = None
    if not is_last:
        batch.last, is_last = before, operation in (_Operation.COMMIT, _Operation.END)
        if operation is _Operation.START:
            replies.append({"type": "ack", "seq": 0, "msgs": batch.flow})
        try:
            if not is_ping and operation is not _Operation.END:
                draft = (
                    None
                    if is_duplicate(stream, publication.options)
                    else check_draft(stream, publication)
                )
                batch.last = order.number
        except JetStreamError as refusal:
            # the reply is that of an ordinary publication
            if order.number == 1 and (is_last or not order.permits_gaps):
                stream.batches.end(batch)
                replies.append({"error": refusal.body, "stream": stream.name, "seq": 0})
                return None
            replies.append({"type": "err", "seq": order.number, "error": refusal.body})
            is_last = is_last or not order.permits_gaps
            batch.last += not is_last
    if draft is not None:
        batch.seq = stream.mailbox.last_id + 1
    if is_last:
        stream.batches.end(batch)
        replies.append(
            {"stream": stream.name, "seq": batch.seq, "batch": batch.name, "count": batch.last}
        )
    elif is_ping or batch.last >= batch.confirmed + batch.flow:
        batch.confirmed = batch.last - (batch.last - batch.confirmed) % batch.flow
        batch.flow = _flow(stream, batch, order)
        replies.append({"type": "ack", "seq": batch.confirmed, "msgs": batch.flow})
    return draft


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
