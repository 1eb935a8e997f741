"""Stages many messages of a stream as one change.

This is the fast form of `StreamWriter.add`, for publish_bursts.py. It writes the same rows, and
updates the writer's staged state directly, so it must keep the invariants of `StreamWriter`.

A loop in C (`stage_messages`) takes the first messages if they need no check. `_stage_each`
continues in Python, and stops at the first message that needs the usual path. A message of a burst
replaces at most one older message of its subject, as in a key-value bucket.
"""

from collections.abc import Callable
from contextlib import suppress

from broker_node.core import Done
from broker_node.core.streams import settle_messages, stage_messages, stream_messages
from broker_node.protocols.jetstream.streams.stream import Stream, tell
from broker_node.protocols.jetstream.streams.stream_writer import Changing, Removal, Step
from mq9.common.config.limits import STREAM_STEP_BYTES
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish
from mq9.protocol.message import StoredMessage

# Decides whether a message is stored. It gets the message, its sequence, and the last sequence of
# its subject.
Admit = Callable[[StoredMessage, int, int], bool]


class BurstWriter:
    """Writes one burst of messages. Call `stage`, and then `commit` if that has taken messages.

    A stored message has its subject in the field `reply`. The `Changing` of a subject has its
    staged state, and counts each addition and removal in `steps` until that is durable.
    """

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
        self.first = stream.mailbox.last_id + 1  # the sequence of the first message
        self._changes: dict[bytes, Changing] = {}  # by subject
        self._added: dict[int, StoredMessage] = {}  # by sequence
        self._removed: dict[int, StoredMessage] = {}  # they exceed `max_msgs_per_subject`
        self._added_bytes = self._removed_bytes = 0

    # --- Staging ----------------------------------------------------------------------------------

    def stage(self, burst: list[Publish], create_ms: int, admit: Admit | None) -> int:
        """Stage the first messages, and return how many.

        An Mq9Error leaves the stream as it was.
        """
        stream = self._stream
        writer = self._stream.writer
        self._changes = writer.states_of({each.subject for each in burst})
        messages = stream_messages(burst, create_ms)
        limit = stream.config.max_msgs_per_subject
        oldest = self._only_messages() if limit == 1 else {}
        writer.changing.update(self._changes)
        if admit is None and not stream.config.discard_new_per_subject:
            # The loop finds a replaced message in the first two tables. It records each new message
            # in the second and third, and each replaced one in the fourth.
            tables = oldest, writer.added, self._added, self._removed
            writer.subjects += stage_messages(self._changes, messages, self.first, limit, tables)
            writer.removed.update(self._removed)
        if len(self._added) < len(burst):
            with suppress(Mq9Error):  # The usual path reports a corrupt row.
                self._stage_each(messages[len(self._added) :], admit, oldest)
            # No commit would remove a subject without steps from `writer.changing`.
            untouched = [subject for subject, state in self._changes.items() if not state.steps]
            for subject in untouched:
                del writer.changing[subject], self._changes[subject]
        if self._added:
            self._write(create_ms)
        return len(self._added)

    def _only_messages(self) -> dict[int, StoredMessage]:
        """Read the durable message of each subject, in a stream that keeps only one of each.

        The burst replaces these messages. If they are large, the result lacks some.
        """
        visible = self._stream.last_seq
        seqs = [each.last for each in self._changes.values() if 0 < each.last <= visible]
        return dict(zip(seqs, self._stream.read_many(seqs, STREAM_STEP_BYTES), strict=False))

    def _stage_each(
        self, messages: list[StoredMessage], admit: Admit | None, oldest: dict[int, StoredMessage]
    ) -> None:
        """Stage messages until one is not admitted, or needs more than a simple replacement."""
        writer = self._stream.writer
        config = self._stream.config
        changes = self._changes
        limit = config.max_msgs_per_subject
        staged = writer.added
        bytes_left = STREAM_STEP_BYTES  # for replaced messages, which the writer keeps in memory
        for seq, message in enumerate(messages, self.first + len(self._added)):
            changing = changes[message.reply]
            old_seq = 0
            old = None
            is_subject_full = 0 < limit <= changing.total
            if is_subject_full:
                if limit == 1:
                    old_seq = changing.last
                    old = oldest.get(old_seq) or staged.get(old_seq)
                else:
                    old_seq, old = next(writer.oldest(message.reply, 1), (0, None))
                if old is None or config.discard_new_per_subject:
                    return
                # A message with a time to live also has an EXPIRY row.
                needs_more_removals = old.expires_ms or changing.total > limit
                if needs_more_removals or bytes_left <= 0:
                    return
            if admit is not None and not admit(message, seq, changing.last):
                return
            if old is None:
                if not changing.total:
                    writer.subjects += 1
                changing.total += 1
            else:
                bytes_left -= len(old.payload)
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
        writer = self._stream.writer
        mailbox = self._stream.mailbox
        writer.unwritten.update(self._changes)
        self._added_bytes = writer.stage_rows(self._added, is_added=True)
        if self._removed:
            self._removed_bytes = writer.stage_rows(self._removed, is_added=False)
        mailbox.last_id = self.first + len(self._added) - 1
        mailbox.last_ms = create_ms

    def commit(self, done: Done) -> None:
        """Call `done` when readers see the messages, or when the commit has failed."""
        mailbox = self._stream.mailbox
        if not mailbox.is_state_dirty:
            mailbox.backend.mark_dirty(mailbox)
        self._stream.writer.commit(self._on_committed, done)

    # --- After the commit -------------------------------------------------------------------------

    def _on_committed(self, failure: Mq9Error | None, done: Done) -> None:
        """Tell the listeners of all new messages, then of each removal, and call `done`."""
        if failure is None:
            self._settle_added()
            if self._removed:
                self._stream.on_removal(Removal(self._removed, self._removed_bytes))
        done(failure)

    def _settle_added(self) -> None:
        """Make the new messages a part of the durable state, and tell watchers and listeners."""
        stream = self._stream
        writer = self._stream.writer
        count = len(self._added)
        last = self.first + count - 1
        is_added = True  # The loop in C takes no keyword arguments.
        stream.subjects += settle_messages(writer.changing, writer.added, self._added, is_added)
        for on_step in stream.watchers:
            for seq, message in self._added.items():
                _, total = self._changes[message.reply].durable
                size = writer.size_of(message)
                on_step(Step(seq, message, is_added=True, last=seq, total=total, size_bytes=size))
        stream.messages += count
        stream.size_bytes += self._added_bytes
        stream.partition.writer.counters.sends += count
        stream.partition.writer.on_committed(None, stream.mailbox, b"", last, None)
        for listener in stream.listeners:
            tell(listener.on_stored, self.first, last)
