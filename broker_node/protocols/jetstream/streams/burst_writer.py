"""Stages many messages of a stream as one change. The rows are those that `StreamWriter` writes for each message."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from broker_node.core import Done
from broker_node.core.streams import settle_messages, stage_messages, stream_messages
from broker_node.protocols.jetstream.streams.stream import Stream, tell
from broker_node.protocols.jetstream.streams.stream_writer import Changing, Removal, Step
from mq9.errors import Mq9Error
from mq9.limits import STREAM_STEP_BYTES
from mq9.nats.frames import Publish
from mq9.protocol.message import StoredMessage

# Gets a message, its sequence, and the last one of its subject. After True, the message is stored.
Admit = Callable[[StoredMessage, int, int], bool]


class BurstWriter:
    """Writes one burst of messages. Call `stage`, and then `commit` if that has taken messages."""

    __slots__ = (
        "_added",
        "_added_bytes",
        "_changes",
        "_removed",
        "_removed_bytes",
        "_stream",
        "first",
    )

    def __init__(self, stream: Stream) -> None:
        self._stream = stream
        self.first = stream.mailbox.last_id + 1
        self._changes: dict[bytes, Changing] = {}
        self._added: dict[int, StoredMessage] = {}
        self._removed: dict[int, StoredMessage] = {}  # they exceed `max_msgs_per_subject`
        self._added_bytes = self._removed_bytes = 0

    # --- Staging --------------------------------------------------------------------------------------------------

    def stage(self, burst: list[Publish], create_ms: int, admit: Admit | None) -> int:
        """Stage the first messages, and return how many. An Mq9Error leaves the stream as it was."""
        stream, writer = self._stream, self._stream.writer
        self._changes = writer.states_of({each.subject for each in burst})
        messages, limit = stream_messages(burst, create_ms), stream.config.max_msgs_per_subject
        oldest = self._only_messages() if limit == 1 else {}
        writer.changing.update(self._changes)
        if admit is None and not stream.config.discard_new_per_subject:
            tables = oldest, writer.added, self._added, self._removed
            writer.subjects += stage_messages(self._changes, messages, self.first, limit, tables)
            writer.removed.update(self._removed)
        if len(self._added) < len(burst):
            with suppress(Mq9Error):  # a damaged row: the usual way reports it
                self._stage_each(messages[len(self._added) :], admit, oldest)
            for subject in [
                subject for subject, changing in self._changes.items() if not changing.steps
            ]:
                del writer.changing[subject], self._changes[subject]
        if self._added:
            self._write(create_ms)
        return len(self._added)

    def _only_messages(self) -> dict[int, StoredMessage]:
        """The durable messages that the burst replaces in a stream without history; not all, if they are large."""
        visible = self._stream.last_seq
        seqs = [each.last for each in self._changes.values() if 0 < each.last <= visible]
        return dict(zip(seqs, self._stream.read_many(seqs, STREAM_STEP_BYTES), strict=False))

    def _stage_each(
        self, messages: list[StoredMessage], admit: Admit | None, oldest: dict[int, StoredMessage]
    ) -> None:
        writer, config, changes = self._stream.writer, self._stream.config, self._changes
        limit, staged, room_bytes = config.max_msgs_per_subject, writer.added, STREAM_STEP_BYTES
        for seq, message in enumerate(messages, self.first + len(self._added)):
            changing, old_seq, old = changes[message.reply], 0, None
            if 0 < limit <= changing.total:
                if limit == 1:
                    old = oldest.get(old_seq := changing.last) or staged.get(old_seq)
                else:
                    old_seq, old = next(writer.oldest(message.reply, 1), (0, None))
                if (
                    old is None
                    or old.expires_ms
                    or changing.total > limit
                    or config.discard_new_per_subject
                    or room_bytes <= 0
                ):
                    return
            if admit is not None and not admit(message, seq, changing.last):
                return
            if old is None:
                writer.subjects += not changing.total
                changing.total += 1
            else:
                room_bytes -= len(old.payload)
                changing.added.pop(old_seq, None)
                changing.removed.add(old_seq)
                changing.steps += 1
                writer.removed[old_seq] = self._removed[old_seq] = old
            changing.last = seq
            changing.steps += 1
            changing.added[seq] = None
            staged[seq] = self._added[seq] = message

    def _write(self, create_ms: int) -> None:
        """Put the rows into the open batch, and count them."""
        writer, mailbox = self._stream.writer, self._stream.mailbox
        writer.unwritten.update(self._changes)
        self._added_bytes = writer.stage_rows(self._added, is_added=True)
        if self._removed:
            self._removed_bytes = writer.stage_rows(self._removed, is_added=False)
        mailbox.last_id, mailbox.last_ms = self.first + len(self._added) - 1, create_ms

    def commit(self, done: Done) -> None:
        """Call `done` when readers see the messages, or when the commit has failed."""
        mailbox = self._stream.mailbox
        if not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        self._stream.writer.commit(self._on_committed, done)

    # --- After the commit -----------------------------------------------------------------------------------------

    def _on_committed(self, failure: Mq9Error | None, done: Done) -> None:
        """Tell the listeners of all new messages, then of each removal, and call `done`."""
        if failure is None:
            self._settle_added()
            if self._removed:
                self._stream.on_removal(Removal(self._removed, self._removed_bytes))
        done(failure)

    def _settle_added(self) -> None:
        stream, writer, count = self._stream, self._stream.writer, len(self._added)
        last = self.first + count - 1
        stream.subjects += settle_messages(writer.changing, writer.added, self._added, True)
        for on_step in stream.watchers:
            for seq, message in self._added.items():
                on_step(
                    Step(
                        seq,
                        message,
                        True,
                        seq,
                        self._changes[message.reply].durable[1],
                        writer.size_of(message),
                    )
                )
        stream.messages += count
        stream.size_bytes += self._added_bytes
        stream.partition.writer.counters.sends += count
        stream.partition.writer.on_committed(None, stream.mailbox, b"", last, None)
        for listener in stream.listeners:
            tell(listener.on_stored, self.first, last)
