"""Atomic batches: a stream stores all messages with one `Nats-Batch-Id` in one commit, or none.

The client numbers its messages from 1, in `Nats-Batch-Sequence`. They wait in the memory of the
leader (../streams/open_batches.py), and each gets an empty reply. `Nats-Batch-Commit` ends the
batch: with `1`, its message is the last one, and with `eob`, its message is not stored.

Then all messages are checked, and staged in the same iteration. Large removals of the messages that
they replace can follow in later commits. See docs/design/jetstream.md#batches.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec.structs import replace

from broker_node.core import Done, Need
from broker_node.protocols.jetstream.api.wide_conditions import after_search
from broker_node.protocols.jetstream.streams.api_levels import check_required_level
from broker_node.protocols.jetstream.streams.conditions import OTHER_SUBJECT, pattern_in
from broker_node.protocols.jetstream.streams.drafts import (
    Draft,
    Publication,
    check_draft,
    is_duplicate,
)
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.open_batches import Batch, BatchKey
from broker_node.protocols.jetstream.streams.schedule_times import next_ms
from broker_node.protocols.jetstream.streams.storing import check_message, stage_id
from broker_node.protocols.jetstream.streams.stream_headers import number_in
from broker_node.protocols.jetstream.streams.stream_trimmer import Job
from broker_node.protocols.jetstream.streams.stream_writer import Entry
from mq9.common.config.limits import (
    STREAM_ATOMIC_BATCHES_MAX,
    STREAM_BATCH_BYTES_MAX,
    STREAM_BATCH_ID_BYTES_MAX,
    STREAM_BATCH_MESSAGES_MAX,
)
from mq9.errors import error
from mq9.protocol.headers import with_lines

if TYPE_CHECKING:
    from broker_node.core import Request
    from broker_node.protocols.jetstream.streams.stream import Stream

_MESSAGE_BYTES: Final = 512  # the memory of a message without its content,
_OPTION_BYTES: Final = 192  # and of each of its options
# The steps of removals in the commit of a batch. They are enough if each message replaces one.
_FIRST_STEPS: Final = 3
_TOO_MANY: Final = "atomic publish too many inflight"
# The reason in the advisory about an abandoned batch, by the code of the error.
_REASONS: Final = {10185: "unsupported", 10199: "large"}


def add(request: Request, stream: Stream, publication: Publication) -> None:
    """Add a message to its atomic batch, and commit the batch if the message asks for it.

    An error ends the batch.
    """
    options = publication.options
    number = number_in(options.get(b"Nats-Batch-Sequence", b""))
    end = options.get(b"Nats-Batch-Commit")
    batch = _batch_of(request, stream, options[b"Nats-Batch-Id"], number)
    try:
        if end not in (None, b"1", b"eob"):
            raise JetStreamError(400, 10200, "atomic publish batch commit is invalid")
        check_required_level(publication.message.header)
        is_next = number == len(batch.publications) + 1
        is_empty = end == b"eob" and number == 1
        if not is_next or is_empty:
            raise _incomplete()
        if end != b"eob":
            _append(stream, batch, publication)
    except JetStreamError as refusal:
        stream.batches.end(batch, _REASONS.get(refusal.err_code, "incomplete"))
        raise
    if end is None:
        request.respond(b"")
        return
    stream.batches.end(batch)
    if end == b"eob":  # The last stored message shows the end instead.
        last = batch.publications[-1]
        header = with_lines(last.message.header, b"Nats-Batch-Commit: 1\r\n")
        batch.publications[-1] = replace(last, message=replace(last.message, header=header))
    patterns = {
        pattern_in(each.options) for each in batch.publications if OTHER_SUBJECT in each.options
    }
    patterns.discard(b"")
    after_search(
        request, stream, patterns, partial(_commit, request, stream, batch), batch.size_bytes
    )


def _commit(request: Request, stream: Stream, batch: Batch) -> None:
    """Check and stage a complete batch, and reply when it is durable."""
    check_message(stream, b"", b"", b"", {})  # the stream can be sealed during a search
    drafts = _check(stream, batch.publications)
    body = {
        "stream": stream.name,
        "seq": stream.mailbox.last_id + len(drafts),
        "batch": batch.name,
        "count": len(drafts),
    }
    if drafts[-1].total is not None:
        body["val"] = str(drafts[-1].total)
    reply = msgspec.json.encode(body)
    _store(stream, drafts, lambda failure: request.finish(failure, reply))


# --- Collecting -----------------------------------------------------------------------------------


def _batch_of(request: Request, stream: Stream, batch_id: bytes, number: int) -> Batch:
    """Return the open batch of a message, or begin one if the message has the number 1."""
    if not stream.config.allow_atomic:
        raise JetStreamError(400, 10174, "atomic publish is disabled")
    if len(batch_id) > STREAM_BATCH_ID_BYTES_MAX:
        raise JetStreamError(400, 10179, "atomic publish batch ID is invalid")
    if number < 0:
        raise JetStreamError(400, 10175, "atomic publish sequence is missing")
    user = request.author.name if request.author is not None else ""
    key = BatchKey(is_atomic=True, user=user, id=batch_id)
    batch = stream.batches.find(key)
    if batch is not None:
        return batch
    if number > STREAM_BATCH_MESSAGES_MAX:
        raise _too_large(STREAM_BATCH_MESSAGES_MAX)
    if number != 1:
        raise _incomplete()
    account = request.account.name
    if stream.batches.atomic.get(account, 0) < STREAM_ATOMIC_BATCHES_MAX:
        batch = stream.batches.begin(key, account)
    if batch is None:
        raise JetStreamError(429, 10210, _TOO_MANY)
    return batch


def _append(stream: Stream, batch: Batch, publication: Publication) -> None:
    subject = publication.subject
    message = publication.message
    options = publication.options
    size = (
        _MESSAGE_BYTES
        + len(subject)
        + 2 * len(message.header)
        + len(message.payload)
        + _OPTION_BYTES * len(options)
    )
    if len(batch.publications) >= STREAM_BATCH_MESSAGES_MAX:
        raise _too_large(STREAM_BATCH_MESSAGES_MAX)
    if batch.size_bytes + size > STREAM_BATCH_BYTES_MAX:
        raise _too_large(f"{STREAM_BATCH_BYTES_MAX} bytes")
    if not stream.batches.grow(batch, size):
        raise JetStreamError(429, 10210, _TOO_MANY)
    # The end of the batch has no time for a thousand cron expressions.
    if b"Nats-Schedule" in options:
        now_ms = stream.partition.clock.real_ms()
        with suppress(JetStreamError):  # the end of the batch reports it
            publication = replace(publication, due_ms=next_ms(options, now_ms, now_ms))
    batch.publications.append(publication)


def _incomplete() -> JetStreamError:
    return JetStreamError(400, 10176, "atomic publish batch is incomplete")


def _too_large(limit: object) -> JetStreamError:
    return JetStreamError(400, 10199, f"atomic publish batch is too large: {limit}")


# --- Checks ---------------------------------------------------------------------------------------


def _check(stream: Stream, publications: list[Publication]) -> list[Draft]:
    """Check all messages of a batch, and return their drafts.

    Conditions refer to the state of the stream before the batch.
    """
    drafts: list[Draft] = []
    totals: dict[bytes, int | None] = {}  # each subject so far, with its value if it is a counter
    ids: set[bytes] = set()
    author = publications[0].message.author
    if author is not None:  # the grants can have changed since the first message
        needs = [Need("publish", subject) for subject in {each.sent_to for each in publications}]
        if refusal := stream.partition.mailboxes.access.refusal_of_requester(author, needs):
            raise error("FORBIDDEN", reason=refusal.reason)
    if not (stream.storing.check() or all(stream.may_store(each.sent_to) for each in publications)):
        raise _incomplete()
    for publication in publications:
        subject = publication.subject
        options = publication.options
        if (msg_id := options.get(b"Nats-Msg-Id")) is not None:
            if msg_id in ids or is_duplicate(stream, options):
                raise JetStreamError(
                    400, 10201, "atomic publish batch contains duplicate message id"
                )
            ids.add(msg_id)
        _check_place(publication, totals)
        drafts.append(check_draft(stream, publication, totals.get(subject)))
        totals[subject] = drafts[-1].total
    stream.scheduler.check_capacity(author, sum([draft.due_ms > 0 for draft in drafts]))
    _check_capacity(stream, drafts)
    return drafts


def _check_place(publication: Publication, earlier: dict[bytes, int | None]) -> None:
    """Raise an error if a condition or a rollup concerns an earlier message of the batch."""
    subject = publication.subject
    options = publication.options
    if b"Nats-Expected-Last-Msg-Id" in options:
        raise JetStreamError(
            400, 10177, "atomic publish unsupported header used: Nats-Expected-Last-Msg-Id"
        )
    if earlier and b"Nats-Expected-Last-Sequence" in options:
        raise JetStreamError(400, 10164, "wrong last sequence")
    is_subject_changed = options.get(OTHER_SUBJECT, subject) in earlier
    if is_subject_changed and b"Nats-Expected-Last-Subject-Sequence" in options:
        raise JetStreamError(400, 10164, "wrong last sequence")
    implied_rollup = b"sub" if b"Nats-Schedule" in options else b""
    rollup = options.get(b"Nats-Rollup", implied_rollup).lower()
    if (rollup == b"all" and earlier) or (rollup == b"sub" and subject in earlier):
        raise JetStreamError(500, 10111, f"batch rollup {rollup.decode()} invalid")


def _check_capacity(stream: Stream, drafts: list[Draft]) -> None:
    """Raise an error unless the stream has capacity for all messages of the batch together."""
    config = stream.config
    writer = stream.writer
    mailbox = stream.mailbox
    size = sum(writer.size_of(draft.message) for draft in drafts)
    if not mailbox.backend.has_capacity(mailbox.definition.account, size):
        raise error("STORAGE_FULL")
    if config.discard != "new":
        return
    added = 0
    is_any_full = False
    for subject, count in Counter(draft.message.reply for draft in drafts).items():
        capacity = count
        if config.max_msgs_per_subject > 0:
            _, total = writer.summary(subject)
            capacity = max(config.max_msgs_per_subject - total, 0)
        added += min(count, capacity)  # The others replace messages of their subject.
        if count > capacity:
            is_any_full = True
    if is_any_full and config.discard_new_per_subject:
        raise JetStreamError(503, 10077, "maximum messages per subject exceeded")
    if 0 < config.max_msgs < mailbox.messages + added:
        raise JetStreamError(503, 10077, "maximum messages exceeded")
    if 0 < config.max_bytes < writer.size_bytes + size:
        raise JetStreamError(503, 10077, "maximum bytes exceeded")


# --- Storing --------------------------------------------------------------------------------------


def _store(stream: Stream, drafts: list[Draft], done: Done) -> None:
    writer = stream.writer
    first = stream.mailbox.last_id + 1
    # A corrupt row raises its error here, before the first change.
    states = writer.states_of({draft.message.reply for draft in drafts})
    writer.changing.update(states)
    with stream.mailbox.backend.commit.atomic():
        for draft in drafts:
            seq = writer.add(draft.message, states[draft.message.reply].last)
            stage_id(stream, draft.message, draft.options, seq)
        stream.trimmer.run(_finish(stream, drafts, first), done)
    stream.trimmer.watch_age()


def _finish(stream: Stream, drafts: list[Draft], first: int) -> Job:
    """Stage the schedules of the messages, and remove what they replace."""
    for seq, draft in enumerate(drafts, first):
        stream.scheduler.on_staged(seq, draft.options, draft.due_ms, draft.author)
    trimmer = stream.trimmer
    steps = 1
    # `limit_subjects` begins at the end of its list.
    subjects = list(dict.fromkeys([draft.message.reply for draft in reversed(drafts)]))
    # Each of these stages one step, and returns whether it has finished.
    removals = (
        partial(trimmer.remove_some, _rolled_up(stream, drafts, first)),
        partial(trimmer.limit_subjects, subjects),
        partial(trimmer.remove_some, trimmer.excess()),
    )
    for remove in removals:
        while not remove():
            if steps >= _FIRST_STEPS:
                yield 0
            steps += 1


def _rolled_up(stream: Stream, drafts: list[Draft], first: int) -> Iterator[Entry]:
    """Yield the messages that the rollups of a batch replace.

    The caller must remove each message before it takes the next one.
    """
    writer = stream.writer
    for seq, draft in enumerate(drafts, first):
        rollup = draft.options.get(b"Nats-Rollup")
        if not rollup:
            continue
        is_all = rollup.lower() == b"all"
        while True:
            entry = writer.after(0) if is_all else next(writer.oldest(draft.message.reply, 1), None)
            if entry is None or entry.seq >= seq:
                break
            yield entry
