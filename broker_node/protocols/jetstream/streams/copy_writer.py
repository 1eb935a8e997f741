"""Stages a message of another stream, the origin, in a mirror or in a stream with sources.

A mirror keeps the sequence and the time of each message. A stream with sources assigns its own, and
adds two headers: `Nats-Stream-Source` names the original, and `mq9-copied-from` lists the streams
that the message has passed, so that a cycle ends. Both apply their own transforms, content policy
and limits.

A mirror needs no such header, since it takes each sequence once. CREATE and UPDATE reject visible
cycles, but concurrent requests can evade that check.
"""

import re
from collections.abc import Iterator
from contextlib import suppress
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from msgspec.structs import replace

from broker_node.core import STREAM_PREFIX, GuardTicket, NewMessage, Offer, Origin, admit
from broker_node.protocols.jetstream.streams.config import MILLISECOND_NS, Source
from broker_node.protocols.jetstream.streams.copy_reads import Original
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.storing import ID_START, check_capacity
from broker_node.protocols.jetstream.streams.stream_headers import (
    options_in,
    ttl_in,
    without_wide_rollup,
)
from broker_node.protocols.jetstream.streams.stream_trimmer import Job
from broker_node.protocols.jetstream.streams.stream_writer import Entry
from mq9.common.config.limits import STREAM_COPY_HOPS_MAX, STREAM_SUBJECT_BYTES_MAX
from mq9.errors import Mq9Error, NotLoaded, UnavailableError
from mq9.nats.subjects import matches
from mq9.protocol import headers
from mq9.protocol.broker_headers import SOURCE_LINES
from mq9.protocol.headers import with_lines, without_lines
from mq9.protocol.message import StoredMessage
from mq9.protocol.options import SendOptions

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

_PASSED: Final = headers.lines("mq9-copied-from")
_TAGS: Final = headers.lines("mq9-tags")
# Conditions and batches concern only the origin.
_OF_ORIGIN: Final = re.compile(rb"\r\n(?:Nats-Expected-|Nats-Batch-)[^\r\n]*")

# copies.py checks that the author of the stream may read the origin.
COPY: Final = Origin(
    name="a copy of a stream", permits=None, grant=None, policy="passed on", is_clean=True
)


class CopyWriter:
    """Stores the messages of one origin."""

    def __init__(self, stream: Stream, source: Source) -> None:
        self._stream = stream
        self._ticket: GuardTicket | None = None  # of the next message, while it waits for a guard
        self._origin = source.name.encode()
        self._transforms = list(zip(source.patterns, source.transforms(), strict=True))
        # A template for the sequence and the subject of the original.
        self._source_line = b"Nats-Stream-Source: %b %%d %b %%b\r\n" % (
            self._origin.replace(b"%", b"%%"),
            # Earlier releases have stored mappings with line breaks.
            source.mapping_text.replace(b"%", b"%%").translate(None, b"\r\n"),
        )

    def add(self, original: Original) -> Job:
        """Stage the copy of a message, and return the job that removes what it replaces.

        A message is left out if the stream has it already, if its new subject is too long, or if
        `_copy_of` drops it. Raises an Mq9Error if the stream has no capacity.
        """
        stream = self._stream
        config = self._stream.config
        mailbox = stream.mailbox
        writer = stream.writer
        is_mirror = config.mirror is not None
        subject = self._subject(original.subject)
        new = self._copy_of(original)
        options = options_in(new.header) if new is not None and original.header else {}
        msg_id = options.get(b"Nats-Msg-Id", b"")
        key = ID_START + msg_id if msg_id and config.duplicate_window else b""
        ids = stream.partition.writer.ids
        if is_mirror and original.seq <= mailbox.last_id:
            return _nothing()
        is_duplicate = not is_mirror and key and ids.find(mailbox, key) is not None
        if is_duplicate or new is None or len(subject) > STREAM_SUBJECT_BYTES_MAX:
            return _nothing()
        if 0 < config.max_msg_size < len(original.header) + len(original.payload):
            raise JetStreamError(
                400,
                10054,
                f"message size exceeds maximum allowed: sequence {original.seq} of the origin",
            )
        message = self._message(original, subject, new, options.get(b"Nats-TTL", b""))
        rollup = options.get(b"Nats-Rollup", b"").lower() if config.allow_rollup_hdrs else b""
        if rollup not in (b"sub", b"all"):
            rollup = b""
        check_capacity(stream, message, rollup)
        previous = writer.summary(subject)[0]
        if is_mirror:
            mailbox.last_id = original.seq - 1  # `add` assigns the next sequence.
        seq = writer.add(message, previous)
        writer.last_msg_id = msg_id
        if key:
            until_ms = message.create_ms + config.duplicate_window // MILLISECOND_NS
            ids.stage(mailbox, key, seq, until_ms)
        stream.trimmer.watch_age()
        return self._remove_replaced(Entry(seq, message), rollup)

    def _subject(self, subject: bytes) -> bytes:
        """Apply the transform of the first matching filter, and then that of the stream."""
        for pattern, transform in self._transforms:
            if matches(pattern, subject):
                if transform is not None:
                    subject = transform.apply(subject) or subject
                break
        if self._stream.transform is not None:
            subject = self._stream.transform.apply(subject) or subject
        return subject

    def _copy_of(self, original: Original) -> NewMessage | None:
        """Return the message to store for a message of the origin.

        Return None if it has passed this stream before, if it has been copied too often, or if the
        content policy rejects it.
        """
        stream = self._stream
        header = original.header
        offer = Offer(COPY, stream.mailbox, stream.mailbox.address, header, b"", original.payload)
        offer.came_from = STREAM_PREFIX + self._origin
        if header and (tags := _TAGS.findall(header)):
            offer.options = SendOptions(tags=b",".join([text.strip() for _, text in tags]))
        if stream.partition.mailboxes.access.checks is not None:
            offer.guard_ticket = self._ticket or GuardTicket()
            self._ticket = None
        try:
            new = admit(stream.partition.mailboxes, offer)
        except NotLoaded:
            self._ticket = offer.guard_ticket
            raise
        except UnavailableError:  # The guard has given no verdict, so the copier tries again.
            raise
        except Mq9Error:  # The metrics count it. Waiting would stop all later messages.
            return None
        if stream.config.mirror is not None:
            return new
        if stream.partition.mailboxes.access.has_grants():
            new = replace(new, header=without_wide_rollup(original.subject, new.header))
        passed = b" ".join([names for _, names in _PASSED.findall(new.header)]).split()
        is_cycle = stream.name.encode() in passed or self._origin in passed
        if is_cycle or len(passed) >= STREAM_COPY_HOPS_MAX:
            return None
        lines = self._source_line % (original.seq, original.subject)
        lines += b"mq9-copied-from: %b\r\n" % b" ".join([*passed, self._origin])
        header = without_lines(new.header, _OF_ORIGIN)
        header = _PASSED.sub(b"", header)
        header = SOURCE_LINES.sub(b"", header)
        return replace(new, header=with_lines(header, lines))

    def _message(
        self, original: Original, subject: bytes, new: NewMessage, ttl: bytes
    ) -> StoredMessage:
        """Return the record to store. In a mirror, the time to live counts from the original."""
        stream = self._stream
        ttl_s = 0
        if ttl and stream.config.allow_msg_ttl:
            with suppress(JetStreamError):  # the origin has decided about the message
                ttl_s = ttl_in(ttl)
        message = stream.record_of(subject, new, ttl_s)
        if stream.config.mirror is None:
            return message
        create_ms = max(original.create_ms, stream.mailbox.last_ms)
        return message._replace(
            create_ms=create_ms, expires_ms=create_ms + 1000 * ttl_s if ttl_s > 0 else 0
        )

    def _remove_replaced(self, new: Entry, rollup: bytes) -> Job:
        trimmer = self._stream.trimmer
        while not trimmer.remove_some(self._replaced(new, rollup)):
            yield 0
        yield from trimmer.apply_limits(of_subjects=False)

    def _replaced(self, new: Entry, rollup: bytes) -> Iterator[Entry]:
        """Return the messages that a rollup or `max_msgs_per_subject` removes for a new one."""
        trimmer = self._stream.trimmer
        subject = new.message.reply
        kept = self._stream.config.max_msgs_per_subject
        if not rollup:
            return trimmer.excess_of(subject, kept) if kept > 0 else iter(())
        entries = trimmer.everything() if rollup == b"all" else trimmer.excess_of(subject, 1)
        return takewhile(lambda entry: entry.seq < new.seq, entries)


def _nothing() -> Job:
    """A job without steps."""
    yield from ()
