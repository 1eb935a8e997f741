"""Turns a publication into the message that a stream stores, in two phases.

`check_draft` checks the conditions and limits, and computes the value of a counter and the first
time of a schedule. It stages nothing, so an atomic batch can check all its messages first.
`store_draft` stages the result. It must follow in the same iteration, because the checks refer to
the staged state.
"""

from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from broker_node.core import Author, Need, NewMessage, ignore_result
from broker_node.protocols.jetstream.streams.counters import next_total, payload_of
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.storing import (
    ID_START,
    Options,
    Stored,
    check_capacity,
    check_message,
    check_options,
    store,
)
from broker_node.protocols.jetstream.streams.stream_headers import is_wide_rollup
from mq9.protocol.headers import with_lines
from mq9.protocol.message import StoredMessage

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream


class Publication(msgspec.Struct, frozen=True):
    """A message of a client, with the subject under which the stream would store it."""

    subject: bytes
    message: NewMessage
    options: Options
    sent_to: bytes  # the subject before a transform
    due_ms: int = 0  # the first time of a schedule, if it is known already


class Draft(msgspec.Struct, frozen=True):
    """A message that has passed all checks."""

    message: StoredMessage
    options: Options
    author: Author | None
    total: int | None  # the new value of a counter
    due_ms: int  # the first time of a schedule; 0: it is none


def is_duplicate(stream: Stream, options: Options) -> bool:
    """Whether the stream knows the `Nats-Msg-Id`."""
    msg_id = options.get(b"Nats-Msg-Id")
    if msg_id is None:
        return False
    return stream.partition.writer.ids.find(stream.mailbox, ID_START + msg_id) is not None


def check_draft(
    stream: Stream, publication: Publication, earlier_total: int | None = None
) -> Draft:
    """Return the draft of a publication, or raise an error if the stream cannot store it now.

    `earlier_total` is the value of its counter so far in an atomic batch.
    """
    subject = publication.subject
    new = publication.message
    options = publication.options
    total = None
    due_ms = 0
    ttl_s = 0
    if stream.config.allow_msg_counter or b"Nats-Incr" in options:
        total = next_total(stream, subject, new.payload, options, earlier_total)
        new = replace(new, payload=payload_of(total))
        check_message(stream, subject, new.header, new.payload, options)
    if new.header and b"nats-schedule" in new.header.lower():
        due_ms = stream.scheduler.check(publication)
    if options:
        # A schedule replaces the previous one of its subject.
        if due_ms and b"Nats-Rollup" not in options:
            new = replace(new, header=with_lines(new.header, b"Nats-Rollup: sub\r\n"))
            options = options | {b"Nats-Rollup": b"sub"}
        ttl_s = check_options(stream, subject, options)
        if new.author is not None and is_wide_rollup(subject, options):
            _check_purge(stream, new.author)
    message = stream.record_of(subject, new, ttl_s)
    check_capacity(stream, message, options.get(b"Nats-Rollup", b""))
    return Draft(message, options, new.author, total, due_ms)


def _check_purge(stream: Stream, author: Author) -> None:
    """Raise 10111 unless the author may purge the stream, as a rollup of other subjects does."""
    needs = [Need("manage", stream.mailbox.address)]
    refusal = stream.partition.mailboxes.access.refusal_of_requester(author, needs)
    if refusal is not None:
        raise JetStreamError(
            403, 10111, f"rollup of other subjects not permitted: {refusal.reason}"
        )


def store_draft(stream: Stream, draft: Draft, done: Stored) -> None:
    """Stage the message, and what it changes about schedules."""
    if not stream.config.allow_msg_schedules:
        store(stream, draft.message, draft.options, done)
        return
    with stream.mailbox.backend.commit.atomic():
        store(stream, draft.message, draft.options, done)
        stream.scheduler.on_staged(
            stream.mailbox.last_id, draft.options, draft.due_ms, draft.author
        )
        stream.writer.commit(ignore_result)
