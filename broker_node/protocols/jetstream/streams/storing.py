"""Checks the conditions and the limits for a new message of a stream, and stages it.

A publication passes `check_message`, `check_options` and `check_capacity`, and then `store`. All
checks come before the first change, and refer to the staged state. So of two conditional updates of
one key, the second one fails, also if both are in one commit.

A message can *replace* others: the oldest of its subject beyond `max_msgs_per_subject`, or with the
header `Nats-Rollup`, all earlier ones of its subject (`sub`) or of the stream (`all`).
"""

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

from broker_node.core import ignore_result
from broker_node.protocols.jetstream.streams.conditions import OTHER_SUBJECT, last_staged
from broker_node.protocols.jetstream.streams.config import MILLISECOND_NS, SECOND_NS
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.stream_headers import number_in, ttl_in
from broker_node.protocols.jetstream.streams.stream_trimmer import Purge
from broker_node.protocols.jetstream.streams.stream_writer import Entry
from broker_node.protocols.jetstream.streams.subjects import ALL, Filter, is_literal
from mq9.common.config.limits import (
    STREAM_HEADER_BYTES_MAX,
    STREAM_PURGES_MAX,
    STREAM_SUBJECT_BYTES_MAX,
)
from mq9.errors import Mq9Error, error
from mq9.protocol.message import StoredMessage

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

Options = dict[bytes, bytes]  # the headers that begin with `Nats-`: see `options_in`
Stored = Callable[[Mq9Error | None, int], None]  # gets the sequence when the message is durable

# Precedes each Nats-Msg-Id, whose first character could have a meaning for idempotency.py.
ID_START: Final = b"j"


# --- Checks ---------------------------------------------------------------------------------------


def check_message(
    stream: Stream, subject: bytes, header: bytes, payload: bytes, options: Options
) -> None:
    """Raise an error if the stream never takes such a message."""
    if stream.config.sealed:
        raise JetStreamError(400, 10109, "invalid operation on sealed stream")
    if options:
        name = stream.name.encode()
        if options.get(b"Nats-Expected-Stream", name) != name:
            raise JetStreamError(400, 10060, "expected stream does not match")
    if 0 < stream.config.max_msg_size < len(header) + len(payload):
        raise JetStreamError(400, 10054, "message size exceeds maximum allowed")
    if len(header) > STREAM_HEADER_BYTES_MAX:
        raise JetStreamError(400, 10097, "header size exceeds maximum allowed of 64k")
    if len(subject) > STREAM_SUBJECT_BYTES_MAX or b"\0" in subject:
        raise JetStreamError(
            400,
            10003,
            f"a subject in a stream has no zero byte, and up to {STREAM_SUBJECT_BYTES_MAX} bytes",
        )


def check_options(stream: Stream, subject: bytes, options: Options) -> int:
    """Check the conditions, the rollup and the time to live, and return this time in seconds."""
    config = stream.config
    writer = stream.writer
    other = options.get(OTHER_SUBJECT)
    if (expected := options.get(b"Nats-Expected-Last-Subject-Sequence")) is not None:
        # As in nats-server, wildcards in the message's own subject apply too.
        is_own = other is None and is_literal(subject)
        last = writer.summary(subject)[0] if is_own else last_staged(stream, other or subject)
        _check_sequence(expected, last)
    elif other is not None:
        raise JetStreamError(400, 10193, "missing sequence for expected last sequence per subject")
    if (expected := options.get(b"Nats-Expected-Last-Sequence")) is not None:
        last = stream.mailbox.last_id
        # The restore of a backup can skip sequences, which no client has seen.
        if last == stream.mailbox.definition.id_floor:
            last = stream.last_seq
        _check_sequence(expected, last)
    if options.get(b"Nats-Expected-Last-Msg-Id", writer.last_msg_id) != writer.last_msg_id:
        raise JetStreamError(
            400, 10070, f"wrong last msg ID: {writer.last_msg_id.decode('utf-8', 'replace')}"
        )
    if (rollup := options.get(b"Nats-Rollup")) is not None:
        _check_rollup(stream, subject, rollup)
    if b"Nats-TTL" not in options:
        return 0
    if not config.allow_msg_ttl:
        raise JetStreamError(400, 10166, "per-message TTL is disabled")
    ttl_s = ttl_in(options[b"Nats-TTL"])
    # A message that expires before an older one of its subject would leave no marker.
    if ttl_s > 0 and config.max_msgs_per_subject != 1:
        return max(ttl_s, config.subject_delete_marker_ttl // SECOND_NS)
    return ttl_s


def _check_rollup(stream: Stream, subject: bytes, rollup: bytes) -> None:
    if not stream.config.allow_rollup_hdrs or stream.config.deny_purge:
        raise JetStreamError(500, 10111, "rollup not permitted")
    if rollup.lower() not in (b"sub", b"all"):
        value = rollup.decode("utf-8", "replace")
        raise JetStreamError(500, 10111, f'rollup value invalid: "{value}"')
    # The rollup of a subject with wildcards runs as a purge.
    if not is_literal(subject) and len(stream.trimmer.waiting) >= STREAM_PURGES_MAX:
        raise JetStreamError(429, 10167, "too many requests")


def _check_sequence(expected: bytes, last: int) -> None:
    if number_in(expected) != last:
        raise JetStreamError(400, 10071, f"wrong last sequence: {last}")


def check_capacity(stream: Stream, message: StoredMessage, rollup: bytes) -> None:
    """Raise an error if the limits of the stream, a quota or the disk do not permit the message."""
    config = stream.config
    writer = stream.writer
    mailbox = stream.mailbox
    size = writer.size_of(message)
    if 0 < config.max_bytes < size:
        raise JetStreamError(
            503, 10077, "maximum bytes exceeded" if config.discard == "new" else "message too large"
        )
    if config.discard == "new" and not rollup:
        is_replacing = 0 < config.max_msgs_per_subject <= writer.summary(message.reply)[1]
        if is_replacing and config.discard_new_per_subject:
            raise JetStreamError(503, 10077, "maximum messages per subject exceeded")
        if 0 < config.max_msgs <= mailbox.messages and not is_replacing:
            raise JetStreamError(503, 10077, "maximum messages exceeded")
    if config.discard == "new" and config.max_bytes > 0:
        excess = writer.size_bytes + size - config.max_bytes
        if excess > 0 and _replaced_bytes(stream, message.reply, rollup, excess) < excess:
            raise JetStreamError(503, 10077, "maximum bytes exceeded")
    backend = mailbox.backend
    account = mailbox.definition.account
    full = stream.partition.mailboxes.full_accounts
    if not backend.is_writable:
        raise backend.refuse()
    is_full = account in full or not backend.has_capacity(account, size)
    # A full account can still store a message that replaces at least as many bytes.
    if is_full and _replaced_bytes(stream, message.reply, rollup, size) < size:
        reason = (
            f"bytes in all mailboxes and streams of {account}; "
            "retry when messages are deleted or have expired"
        )
        raise error(full.get(account, "STORAGE_FULL"), reason=reason)


def _replaced_bytes(stream: Stream, subject: bytes, rollup: bytes, enough: int) -> int:
    """The bytes that a new message of this subject removes, counted until they are enough."""
    if rollup.lower() == b"all":
        return stream.writer.size_bytes
    size = 0
    for entry in _replaced(stream, subject, rollup):
        size += stream.writer.size_of(entry.message)
        if size >= enough:
            break
    return size


def _replaced(stream: Stream, subject: bytes, rollup: bytes) -> Iterator[Entry]:
    """Return the messages of a subject that its next message replaces."""
    limit = 1 if rollup else stream.config.max_msgs_per_subject
    return stream.trimmer.excess_of(subject, limit - 1) if limit > 0 else iter(())


# --- Storing --------------------------------------------------------------------------------------


def store(stream: Stream, message: StoredMessage, options: Options, done: Stored) -> None:
    """Stage a checked message, and remove what it replaces or pushes out of the stream.

    The first removals share the commit of the message. If there are more, a job continues, and
    `done` waits for it.
    """
    config = stream.config
    writer = stream.writer
    trimmer = stream.trimmer
    subject = message.reply
    rollup = options.get(b"Nats-Rollup", b"").lower()
    previous = writer.summary(subject)[0] if config.republish is not None else 0
    is_rolled_up = is_within_limits = True
    with stream.mailbox.backend.commit.atomic():
        try:
            if rollup or config.max_msgs_per_subject > 0:
                is_rolled_up = trimmer.remove_some(
                    trimmer.everything() if rollup == b"all" else _replaced(stream, subject, rollup)
                )
            if config.discard == "old" and (config.max_msgs > 0 or config.max_bytes > 0):
                is_within_limits = trimmer.remove_some(trimmer.excess(1, writer.size_of(message)))
            seq = writer.add(message, previous)
        except Mq9Error:  # A row is corrupt. The removals so far are complete, and need a commit.
            writer.commit(ignore_result)
            raise
        stage_id(stream, message, options, seq)
        # A purge continues a rollup that is too large for one step, or whose subject has wildcards.
        # As in nats-server, a rollup of `a.*` replaces all subjects that match.
        needs_purge = rollup and not (is_rolled_up and is_literal(subject))
        if rollup and not needs_purge:
            trimmer.end_purge(b"" if rollup == b"all" else subject)
        if needs_purge:
            purge = Purge(ALL if rollup == b"all" else Filter((subject,)), seq - 1)
            trimmer.run_queued(trimmer.purge(purge), lambda failure: done(failure, seq))
        elif not is_within_limits:
            trimmer.run(trimmer.apply_limits(of_subjects=False), lambda failure: done(failure, seq))
        else:
            writer.commit(done, seq)
    if config.max_age:
        trimmer.watch_age()


def stage_id(stream: Stream, message: StoredMessage, options: Options, seq: int) -> None:
    """Remember the `Nats-Msg-Id` of a staged message."""
    stream.writer.last_msg_id = msg_id = options.get(b"Nats-Msg-Id", b"")
    if msg_id and stream.config.duplicate_window:
        until_ms = message.create_ms + stream.config.duplicate_window // MILLISECOND_NS
        stream.partition.writer.ids.stage(stream.mailbox, ID_START + msg_id, seq, until_ms)
