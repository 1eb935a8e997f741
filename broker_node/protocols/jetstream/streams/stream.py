"""One stream: its configuration, its messages, and the events for its consumers.

The stream `NAME` is the mailbox `$js.NAME`. `Stream` connects its parts: the writer stages changes,
the trimmer removes messages, and the base class reads. When a commit returns, `_on_durable` shows
its changes to readers one by one, and tells the listeners of each.
"""

import logging
import weakref
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from broker_node.core import (
    BROKER,
    STREAM_PREFIX,
    Author,
    Done,
    Mailbox,
    NewMessage,
    Offer,
    admit,
    ignore_result,
)
from broker_node.core.streams import MessageRef, settle_messages
from broker_node.protocols.jetstream.consumers.consumers import Consumers
from broker_node.protocols.jetstream.streams.api_levels import with_levels
from broker_node.protocols.jetstream.streams.config import StreamConfig, stored_config, timestamp
from broker_node.protocols.jetstream.streams.copies import StreamCopiers
from broker_node.protocols.jetstream.streams.copy_reads import WaitingReads
from broker_node.protocols.jetstream.streams.errors import stream_not_found
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.protocols.jetstream.streams.open_batches import OpenBatches
from broker_node.protocols.jetstream.streams.republish import REPUBLISHING, Republisher
from broker_node.protocols.jetstream.streams.rights import STORING, Permit, to_store
from broker_node.protocols.jetstream.streams.scheduler import Scheduler
from broker_node.protocols.jetstream.streams.stream_reader import StreamReader
from broker_node.protocols.jetstream.streams.stream_trimmer import Trimmer
from broker_node.protocols.jetstream.streams.stream_writer import (
    Change,
    Cut,
    Removal,
    Step,
    StreamWriter,
)
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.common.base.clock import shown_ms
from mq9.common.config.limits import STREAM_STEP_BYTES
from mq9.errors import Mq9Error, error
from mq9.protocol.message import StoredMessage
from mq9.protocol.priority import NORMAL

if TYPE_CHECKING:
    from broker_node.core import Partition
    from broker_node.protocols.jetstream.streams.streams import Streams

log = logging.getLogger("mq9.streams")


class Listener(Protocol):
    """Gets each change of a stream when it is durable, in order.

    Reads of the stream agree with the events so far.
    """

    def on_stored(self, first: int, last: int) -> None:
        """The messages from the sequence `first` to `last` are new."""

    def on_removed(self, seq: int, subject: bytes) -> None:
        """One message is removed."""

    def on_purged(self, last: int, is_trimmed: bool) -> None:
        """All messages up to this sequence are removed, without `on_removed`."""

    def on_closed(self, is_deleted: bool) -> None:
        """The stream is deleted, or this broker no longer serves it."""


class Stream(StreamReader):
    """A mailbox that is a stream. It stays in memory while its partition is open.

    `config` is the staged configuration, and only `_use` sets it. A closed stream never opens
    again, so work that has waited must check `is_closed`.
    """

    def __init__(self, owner: Streams, mailbox: Mailbox) -> None:
        super().__init__(StreamWriter(mailbox, owner.partition.reader, self._on_durable))
        self.owner: Streams = owner
        self.host: StreamHost = owner.host
        self.partition: Partition = owner.partition
        self.name = mailbox.address.removeprefix(STREAM_PREFIX).decode()
        quoted_name = msgspec.json.encode(self.name).replace(b"%", b"%%")
        # The reply to a publication, as a template for its sequence.
        self.ack_form = b'{"stream":%b,"seq":%%d}' % quoted_name
        self.account = mailbox.definition.account
        self.listeners: list[Listener] = []
        self.resumed: dict[int, None] = {}  # see resumption.py
        self.is_closed = False
        self.trimmer = Trimmer(self)
        self._copies = StreamCopiers(self)
        self.waiting_reads: WaitingReads | None = None
        self._use(stored_config(mailbox.definition.stream))
        self.batches = OpenBatches(self)
        self.scheduler = Scheduler(self)
        self.consumers = Consumers(self)

    def _use(self, config: StreamConfig) -> None:
        """Set the configuration, and rebuild everything that depends on it."""
        self.config = config
        self.has_keys = config.max_msgs_per_subject > 0 or config.allow_rollup_hdrs
        # A copy can have no subjects, and a filter without patterns would match all.
        self.accepted = Filter(config.patterns or [b""])
        for activity in (STORING, REPUBLISHING):
            self.partition.mailboxes.stops.forget(activity, self.mailbox.address, "")
        self.storing = Permit(self, STORING, to_store(self.name, config.patterns))
        self._copies.use(config)
        self.transform = (
            config.subject_transform.transform() if config.subject_transform is not None else None
        )
        self._republisher = (
            Republisher(self, config.republish) if config.republish is not None else None
        )
        self.trimmer.stop()
        self.trimmer.watch_age()

    def may_store(self, subject: bytes) -> bool:
        """Whether the author has the rights for a publication.

        The loss of one subject does not stop the others.
        """
        if self.storing.check():
            return True
        needs = to_store(self.name, [subject])
        author = self.mailbox.definition.author
        return not needs or self.partition.mailboxes.access.refusal(author, needs) is None

    def find_stops(self) -> list[dict[str, str]]:
        """Check the rights of the author now, and describe the activities that lack one."""
        self.storing.check()
        if self._republisher is not None:
            self._republisher.permit.check()
        return self.partition.mailboxes.stops.describe(self.mailbox.address)

    def closed_error(self) -> Mq9Error:
        """The error for a request that has waited while the stream was closed."""
        if self.mailbox.is_removed:
            return stream_not_found()
        return error("UNAVAILABLE", reason="the stream is moving to another broker")

    def time_of(self, time_ms: int) -> str:
        """A stored time, as clients read it."""
        return timestamp(shown_ms(self.partition.clock, time_ms))

    def usage(self) -> tuple[int, int, int]:
        """The bytes in memory and on disk, and the number of consumers."""
        if self.config.storage == "memory":
            return self.size_bytes, 0, len(self.consumers)
        return 0, self.size_bytes, len(self.consumers)

    def info(self) -> dict[str, Any]:
        """The body of STREAM.INFO."""
        mailbox = self.mailbox
        last = self.last_seq
        settings = self.partition.settings
        first = self.first_seq() if last else 0
        oldest = self.read(first)
        state = {
            "messages": self.messages,
            "bytes": self.size_bytes,
            "first_seq": first,
            "first_ts": self.time_of(oldest.create_ms if oldest is not None else 0),
            "last_seq": last,
            "last_ts": self.time_of(mailbox.last_ms),
            "consumer_count": len(self.consumers),
        }
        optional = {
            "num_subjects": self.subjects,
            "num_deleted": last - first + 1 - self.messages if self.messages else 0,
        }
        return {
            "config": with_levels(self.config.as_dict()),
            "created": self.time_of(mailbox.definition.created_ms),
            "state": state | {name: value for name, value in optional.items() if value},
            "cluster": {"leader": settings.node_id or settings.server_name or "mq9"},
            "ts": self.time_of(self.partition.clock.wall_ms()),
        } | self._copies.info()

    # --- Changes ----------------------------------------------------------------------------------

    def new_message(
        self, subject: bytes, header: bytes, payload: bytes, ttl_s: int = 0
    ) -> StoredMessage:
        """Admit a message that the broker writes itself, and return its record (`record_of`)."""
        offer = Offer(BROKER, self.mailbox, self.mailbox.address, header, b"", payload)
        return self.record_of(subject, admit(self.partition.mailboxes, offer), ttl_s)

    def record_of(self, subject: bytes, message: NewMessage, ttl_s: int) -> StoredMessage:
        """Return the record for `StreamWriter.add`. The times of a stream never decrease."""
        now_ms = self.partition.clock.wall_ms()
        expires_ms = now_ms + 1000 * ttl_s if ttl_s > 0 else 0
        return StoredMessage(
            create_ms=max(now_ms, self.mailbox.last_ms),
            expires_ms=expires_ms,
            header=message.header,
            key=b"",
            tags=b"",
            reply=subject,
            payload=message.payload,
        )

    def remove(self, seqs: Iterable[int], done: Done = ignore_result) -> None:
        """Remove those of these messages that exist.

        Listeners get their events after the commit.
        """
        if self.is_closed:
            done(self.closed_error())
            return
        writer = self.writer
        left = sorted({seq for seq in seqs if seq > writer.purged_id and seq not in writer.removed})
        try:
            if len(left) > 1:
                messages = self.read_many(left, STREAM_STEP_BYTES)
                writer.remove_all(dict(zip(left, messages, strict=False)))
                del left[: len(messages)]
            # `read_many` can end early, so the rest is removed one by one.
            for entry in filter(None, map(writer.find, left)):
                writer.remove(entry)
        finally:
            self.writer.commit(done)

    def configure(self, config: StreamConfig, author: Author | None, done: Done) -> None:
        """Use another configuration, and call `done` when it is durable."""
        mailbox = self.mailbox
        mailbox.define(
            msgspec.structs.replace(mailbox.definition, stream=config.as_json(), author=author)
        )
        self.partition.mailboxes.stage_definition(mailbox)
        self._use(config)
        self.writer.commit(done)

    def _on_durable(self, steps: list[Change]) -> None:
        for step in steps:
            if type(step) is Step:
                if self.has_keys and not step.is_added:
                    self._on_replaced(((step.seq, step.message),))
                self._on_step(step)
            elif type(step) is Cut:
                self._on_cut(step)
            elif type(step) is Removal:
                self.on_removal(step)

    def _on_replaced(self, messages: Iterable[tuple[int, StoredMessage]]) -> None:
        """Keep removed messages for those who are reading the stream as a mailbox."""
        self.partition.reader.snapshots.on_replaced(self.mailbox, NORMAL, messages)

    def _on_step(self, step: Step) -> None:
        """Apply the durable addition or removal of one message, and tell the listeners."""
        mailbox = self.mailbox
        partition = self.partition
        self.settle(step)
        if step.is_added:
            if self._republisher is not None:
                tell(self._republisher.on_added, step)
            partition.writer.counters.sends += 1
            partition.writer.on_committed(None, mailbox, b"", step.last, None)
        elif mailbox.groups:
            partition.deleter.on_deleted(mailbox, MessageRef(NORMAL, step.seq, 0))
        for listener in self.listeners:
            if step.is_added:
                tell(listener.on_stored, step.seq, step.last)
            else:
                tell(listener.on_removed, step.seq, step.message.reply)

    def on_removal(self, removal: Removal) -> None:
        """Apply the durable removal of many messages, in the cheapest way that is possible.

        Watchers and consumer groups need a `Step` for each message, and listeners need an event. If
        nobody follows the stream, only its counters change.
        """
        writer = self.writer
        known = self.writer.changing
        if self.has_keys:
            self._on_replaced(removal.messages.items())
        if self.watchers or self.mailbox.groups:
            for seq, message in removal.messages.items():
                last, total = known[message.reply].durable
                step = Step(
                    seq,
                    message,
                    is_added=False,
                    last=last if total > 1 else 0,
                    total=total - 1,
                    size_bytes=writer.size_of(message),
                )
                self._on_step(step)
        elif len(self.consumers) or self.listeners != [self.consumers]:
            self.size_bytes -= removal.size_bytes
            for seq, message in removal.messages.items():
                self.subjects -= settle_messages(known, writer.removed, {seq: message}, False)
                self.messages -= 1
                for listener in self.listeners:
                    tell(listener.on_removed, seq, message.reply)
        else:
            self.subjects -= settle_messages(known, writer.removed, removal.messages, False)
            self.messages -= len(removal.messages)
            self.size_bytes -= removal.size_bytes

    def _on_cut(self, cut: Cut) -> None:
        self.settle_cut(cut)
        self.trimmer.ranges.delete_later()
        for listener in self.listeners:
            tell(listener.on_purged, cut.last, cut.is_trimmed)

    def close(self, *, is_deleted: bool) -> None:
        """End all work, because the stream is deleted or this broker no longer serves it."""
        if not self.is_closed:
            self.is_closed = True
            self._copies.stop()
            self.batches.close()
            self.scheduler.close()
            self.trimmer.stop()
            self.trimmer.ranges.close()
            listeners = self.listeners
            self.listeners = []
            for listener in listeners:
                tell(listener.on_closed, is_deleted)

    # --- Work that can outlast the stream ---------------------------------------------------------

    def end_cycles(self) -> None:
        """Let reference counting free a stream whose deletion is durable.

        From now on, its parts refer to it weakly. Their timers are cancelled, and their commits
        have ended. Their other late work is in `run_step` or `run_in_slices`, or belongs to a
        request or a consumer. Each of these keeps the stream alive.
        """
        weak: Stream = weakref.proxy(self)
        for part in (self.trimmer, self._copies, self.storing, self.scheduler, self.consumers):
            part.refer_weakly(weak)
        self.writer.drop_callbacks()
        self._republisher = None
        self.mailbox.stream = None

    def run_step(self, call: Callable[[], None]) -> None:
        """Run a step now or in a later iteration, and stay alive until then."""
        self.host.steps.run(self.account, partial(self._run_step, call))

    def _run_step(self, call: Callable[[], None]) -> None:
        call()

    def run_in_slices(self, steps: Iterator[int]) -> None:
        """Run each step in a later iteration, and stay alive until the last one."""

        def run_next() -> None:
            if next(steps, None) is not None:
                self.run_in_slices(steps)

        self.host.steps.run_later(self.account, run_next)

    # --- Events of the mailbox: see `StreamHooks` -------------------------------------------------

    def being_replaced(self) -> dict[int, StoredMessage]:
        return self.writer.removed if self.has_keys else {}

    def write_state(self) -> None:
        """Stage the shared rows of the stream before the open batch closes."""
        self.writer.write_state()

    def on_reset(self) -> None:
        """Load the stored state again after a commit has failed."""
        self.writer.reset()
        self.load_counters()
        self._use(stored_config(self.mailbox.definition.stream))
        self.scheduler.load()

    def on_retired(self) -> None:
        """Tell the owner that the removal of the stream's mailbox is staged."""
        self.owner.on_retired(self)

    def expire(self, seqs: list[int]) -> None:
        """Remove these messages, whose time to live is over."""
        try:
            for entry in filter(None, map(self.writer.find, seqs)):
                self.trimmer.expire(entry)
        finally:
            self.writer.commit(ignore_result)
        self.trimmer.watch_age()


def tell(event: Callable[..., None], *args: object) -> None:
    """Pass an event to a listener."""
    try:
        event(*args)
    except Exception:
        # The stream must apply the other steps of the commit, whatever happens in a consumer.
        log.exception("a consumer has failed")
