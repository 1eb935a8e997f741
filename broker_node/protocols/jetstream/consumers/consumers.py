"""The consumers of one stream: creates, loads and removes them, and passes the changes of the stream to them.

With the retentions `workqueue` and `interest`, it also removes the messages that no consumer needs any more.
"""

from __future__ import annotations

import logging
import secrets
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.base.timers import Timer
from broker_node.mailbox.mailboxes import Done, ignore_result
from broker_node.protocols.jetstream.consumers.backlog import Steps, fill_all
from broker_node.protocols.jetstream.consumers.consumer import Consumer
from broker_node.protocols.jetstream.consumers.consumer_config import ConsumerConfig, Rule, enforce, limit_rules, update_rules
from broker_node.protocols.jetstream.consumers.consumer_store import ConsumerStore, Head
from broker_node.protocols.jetstream.consumers.pull import Pull
from broker_node.protocols.jetstream.consumers.resumption import resume_after
from broker_node.protocols.jetstream.consumers.sequences import Sequences
from broker_node.protocols.jetstream.consumers.unacked import Unacked
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from broker_node.protocols.jetstream.streams.subjects import ALL, overlap
from mq9.clock import stored_ms
from mq9.errors import Mq9Error, StorageError, error
from mq9.limits import STREAM_CONSUMERS_MAX

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

log = logging.getLogger("mq9.jetstream")

_ACTION: Final = "advisory.v1.consumer_action"
_STEP: Final = 500  # messages or rows
_RETRY_S: Final = 1.0  # after a failed commit


class Consumers:
    """A listener of its stream."""

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.store = ConsumerStore(stream.mailbox.backend, stream.mailbox.id, stream.partition.clock)
        self.items = stream.host.consumer_items
        self.by_name: dict[str, Consumer] = {}
        self._places = stream.host.consumer_places
        self._unfiltered: dict[Consumer, None] = {}
        self._by_start: dict[bytes, dict[Consumer, None]] = {}  # the others, by `Filter.starts`
        self._removing = 0  # consumers whose removal is not durable yet
        self._removed: list[int] = []  # the numbers of removed consumers that still have rows
        self._unneeded = Sequences()  # messages that may be removed if no consumer needs them
        self._search: Steps | None = None  # for such messages
        self._timer: Timer | None = None
        self._is_cleaning = False  # a step waits for its commit
        self._is_damaged = False  # it is unknown which messages a consumer needs
        self._is_closed = False
        stream.listeners.append(self)
        self._load()

    def __len__(self) -> int:
        return len(self.by_name)

    def find(self, name: str) -> Consumer:
        """Raises the error 10014."""
        consumer = self.by_name.get(name)
        if consumer is None:
            raise JetStreamError(404, 10014, "consumer not found")
        return consumer

    def infos(self) -> list[dict[str, Any]]:
        """The bodies of CONSUMER.INFO for all consumers."""
        return [self.by_name[name].info() for name in sorted(self.by_name)]

    def _load(self, only: str = "") -> None:
        """Add all stored consumers, or one. A damaged record must not keep clients from other streams."""
        try:
            heads = list(self.store.heads())
            if not only:
                self._removed = list(set(self.store.numbers()) - {head.number for head in heads})
            for head in heads:
                config = msgspec.json.decode(head.config, type=ConsumerConfig)
                if only in ("", config.name) and config.name not in self.by_name:
                    self._add(Consumer(self, config, head, self.store.load(head.number), is_loaded=True))
        except StorageError as failure:
            log.error("damaged record of a consumer: %s; run `mq9 verify`", failure.text)  # noqa: TRY400  # not a bug
            self._is_damaged = True
            self.stream.partition.on_damaged(failure)
        self.search_unneeded()

    def _add(self, consumer: Consumer) -> None:
        self.by_name[consumer.name] = consumer
        self._places.add(consumer.head.account)
        if consumer.filter.is_all:
            self._unfiltered[consumer] = None
            return
        for start in consumer.filter.starts():
            self._by_start.setdefault(start, {})[consumer] = None

    def _discard(self, consumer: Consumer) -> None:
        del self.by_name[consumer.name]
        self._places.add(consumer.head.account, -1)
        if consumer.filter.is_all:
            del self._unfiltered[consumer]
            return
        for start in consumer.filter.starts():
            del self._by_start[start][consumer]
            if not self._by_start[start]:
                del self._by_start[start]

    # --- Requests -------------------------------------------------------------------------------------------------

    def create(self, config: ConsumerConfig, account: str, done: Done, reply_to: bytes) -> Consumer:
        """Add a consumer with a new name. `done` runs when it is durable. `reply_to` is that of the request."""
        stream, clock = self.stream, self.stream.partition.clock
        if self._is_damaged:
            raise error("DATA_DAMAGED", reason="a record of a consumer of this stream cannot be read")
        limit = min(stream.config.max_consumers, STREAM_CONSUMERS_MAX) if stream.config.max_consumers > 0 else None
        has_room = self._places.has_room(account) and self.items.has_room(account)
        if len(self) >= (limit or STREAM_CONSUMERS_MAX) or not has_room:
            raise JetStreamError(400, 10026, "maximum consumers limit reached")
        enforce(self._stream_rules(config))
        if config.is_stored and not stream.mailbox.backend.is_writable:
            if config.durable_name or config.ack_policy != "none":
                raise error("STORAGE_FULL")
            config.mem_storage = True  # clients can still read keys and objects
        head = Head(secrets.randbits(62), msgspec.json.encode(config), clock.wall_ms(), stream.last_seq, account)
        after = resume_after(stream, config, reply_to)
        consumer = Consumer(self, config, head, Unacked(self.start_after(config) if after is None else after))
        self._add(consumer)

        def on_stored(failure: Mq9Error | None) -> None:
            if failure is None:
                consumer.advise("ADVISORY.CONSUMER.CREATED", _ACTION, action="create")
            elif not consumer.is_closed:
                self._discard(consumer)
                consumer.close(is_deleted=True)
            done(failure)

        if consumer.has_rows:
            self.store.stage_head(config.name, head)
            consumer.save(on_stored if config.is_stored else None)
        if not config.is_stored:
            stream.partition.hooks.call_soon(lambda: on_stored(None))
        return consumer

    def check_limits(self, limits: dict[str, int]) -> None:
        """Raise 10069 if the stream cannot get these `consumer_limits`."""
        for consumer in self.by_name.values():
            for is_broken, _, reason in limit_rules(consumer.config, limits):
                if is_broken and limits != self.stream.config.consumer_limits:
                    raise JetStreamError(500, 10069, f"change to limits violates consumers: {consumer.name}: {reason}")

    def start_after(self, config: ConsumerConfig) -> int:
        stream = self.stream
        if config.deliver_policy == "new":
            return stream.last_seq
        start = config.opt_start_seq
        if config.opt_start_time:
            start = stream.seq_at(stored_ms(stream.partition.clock, config.start_ms))
        return max(start, stream.first_seq, 1) - 1

    def _stream_rules(self, config: ConsumerConfig) -> Iterator[Rule]:
        stream, target = self.stream.config, config.deliver_subject.encode()
        is_alone = self.stream.partition.slot is None
        yield config.num_replicas > 1 and is_alone, 10074, "replicas > 1 not supported in non-clustered mode"
        yield config.num_replicas > max(stream.num_replicas, 1), 10126, "consumer config replica count exceeds parent stream"
        is_cycle = target and any(overlap(each.encode(), target) for each in stream.subjects)
        yield is_cycle, 10081, "consumer deliver subject forms a cycle"
        if stream.retention != "workqueue":
            return
        needs_ack = "consumer in pull mode requires explicit ack policy on workqueue stream"
        yield config.ack_policy == "none" and not target, 10084, needs_ack
        yield config.ack_policy != "explicit", 10098, "workqueue stream requires explicit ack"
        yield config.deliver_policy != "all", 10101, "consumer must be deliver all on workqueue stream"
        taken = [each for other in self.by_name.values() if other.name != config.name for each in other.filter.patterns]
        yield taken and not config.filters, 10099, "multiple non-filtered consumers not allowed on workqueue stream"
        is_shared = any(overlap(mine, other) for mine in config.filters for other in taken)
        yield is_shared, 10100, "filtered consumer not unique on workqueue stream"

    def update(self, consumer: Consumer, config: ConsumerConfig, done: Done) -> None:
        """Change the configuration. `done` runs when it is durable."""
        old, old_head = consumer.config, consumer.head
        enforce(self._stream_rules(config))
        enforce(update_rules(old, config))
        if config.deliver_subject != old.deliver_subject and consumer.sender.has_client():
            raise JetStreamError(400, 10013, "consumer name already in use")
        head = msgspec.structs.replace(old_head, config=msgspec.json.encode(config))

        def on_stored(failure: Mq9Error | None) -> None:
            if failure is not None and not consumer.is_closed:
                stored = [each for each in self.store.heads() if each.number == head.number] or [old_head]
                self._configure(consumer, msgspec.json.decode(stored[0].config, type=ConsumerConfig), stored[0])
            elif config.filters != old.filters:
                self.search_unneeded()
            done(failure)

        self._configure(consumer, config, head)
        if consumer.has_rows and config != old:
            self.store.stage_head(config.name, head)
        self.store.commit.then(on_stored)

    def _configure(self, consumer: Consumer, config: ConsumerConfig, head: Head) -> None:
        self._discard(consumer)
        consumer.configure(config, head)
        self._add(consumer)

    def reset(self, old: Consumer, seq: int, done: Done) -> Consumer:
        """Replace a consumer with one that begins at this sequence, and has delivered nothing."""
        consumer = Consumer(self, old.config, msgspec.structs.replace(old.head, number=secrets.randbits(62)), Unacked(seq - 1))
        self._discard(old)
        old.close(is_deleted=False)  # clients pull again
        self._add(consumer)

        def on_stored(failure: Mq9Error | None) -> None:
            if failure is not None and not consumer.is_closed:
                self._discard(consumer)
                consumer.close(is_deleted=False)
            self._on_removed(failure, old, done)

        self._removing += 1
        consumer.has_rows = old.has_rows
        if old.has_rows:
            self.store.stage_head(old.name, consumer.head)
        consumer.save(on_stored)
        return consumer

    def remove(self, consumer: Consumer, done: Done = ignore_result) -> None:
        """Delete a consumer. `done` runs when this is durable."""
        self._discard(consumer)
        consumer.close(is_deleted=True)

        def on_deleted(failure: Mq9Error | None) -> None:
            if failure is None:
                consumer.advise("ADVISORY.CONSUMER.DELETED", _ACTION, action="delete")
            done(failure)

        is_stored = consumer.config.is_stored
        if consumer.has_rows:
            self._removing += 1
            self.store.stage_head(consumer.name, None)
            self.store.commit.then(self._on_removed, consumer, on_deleted if is_stored else ignore_result)
        if not is_stored:
            self.search_unneeded()
            on_deleted(None)

    def _on_removed(self, failure: Mq9Error | None, consumer: Consumer, done: Done) -> None:
        self._removing -= 1
        if failure is None:
            self._removed.append(consumer.head.number)
            self.search_unneeded()
        elif not self._is_closed:
            self.stream.partition.hooks.call_soon(lambda: self._restore(consumer.name))
            self._removing += 1
        done(failure)

    def _restore(self, name: str) -> None:
        """A removal has failed. The other changes of that commit have failed too, so their consumers are gone by now."""
        self._removing -= 1
        if not self._is_closed:
            self._load(name)

    # --- Events of the stream -------------------------------------------------------------------------------------

    def _filtered(self, subject: bytes) -> list[Consumer]:
        """The consumers with a filter that includes the subject."""
        if not self._by_start:
            return []
        found, end = list(self._by_start.get(subject + b"\0", ())), 0
        while True:
            found += [each for each in self._by_start.get(subject[:end], ()) if each.filter.matches(subject)]
            if not (end := subject.find(b".", end) + 1):
                return found

    def on_stored(self, first: int, last: int) -> None:
        for consumer in self._unfiltered:
            consumer.on_stored(first, last)
        is_searched = not self._unfiltered and self.stream.config.retention == "interest"
        for seq in range(first, last + 1) if self._by_start or is_searched else ():
            message = self.stream.read(seq)
            consumers = self._filtered(message.reply) if message is not None else []
            for consumer in consumers:
                consumer.on_stored(seq, seq)
            if is_searched and not consumers:
                self.release_soon(seq)

    def on_removed(self, seq: int, subject: bytes) -> None:
        for consumer in (*self._unfiltered, *self._filtered(subject)):
            consumer.on_removed(seq)

    def on_closed(self, is_deleted: bool) -> None:
        self._is_closed = True
        if not is_deleted and self.stream.partition.slot is None:
            self.save()
        if self._timer is not None:
            self._timer.cancel()
        for consumer in list(self.by_name.values()):
            self._discard(consumer)
            consumer.close(is_deleted=is_deleted)

    def on_shutdown(self, is_leaving: Callable[[bytes], bool]) -> None:
        """The broker stops, and closes the connections that subscribe to these reply subjects."""
        for consumer in self.by_name.values():
            if isinstance(consumer.sender, Pull):
                consumer.sender.on_shutdown(is_leaving)

    def has_absent_clients(self) -> bool:
        """Whether a pull request waits for a client that may be moving to another broker."""
        return any(isinstance(each.sender, Pull) and each.sender.has_absent for each in self.by_name.values())

    def save(self) -> None:
        """Stage all changes now, because the partition closes or moves."""
        for consumer in self.by_name.values():
            if not consumer.is_saved:
                consumer.save()

    # --- Messages and rows that no consumer needs -----------------------------------------------------------------

    @property
    def removes_acked(self) -> bool:
        """Whether a message only stays until it is acknowledged."""
        return self.stream.config.retention != "limits"

    @property
    def _knows_needs(self) -> bool:
        return not (self._removing or self._is_damaged) and all(each.is_filled for each in self.by_name.values())

    def release(self, seqs: list[int]) -> None:
        """A consumer has finished these messages. Stage the removal of those that no other consumer needs."""
        if len(seqs) <= _STEP and (self.stream.config.retention == "workqueue" or self._knows_needs):
            self._remove_unneeded(seqs)
        else:
            self._unneeded.add_all(seqs)
            self.clean_soon()

    def release_soon(self, seq: int) -> None:
        """`release`, together with other messages."""
        self._unneeded.add(seq)
        self.clean_soon()

    def search_unneeded(self) -> None:
        """With the retention `interest`, examine all messages: some consumer may have needed them before."""
        if self.stream.config.retention == "interest":
            self._search = fill_all(self._unneeded, self.stream, ALL, 0)
        self.clean_soon()

    def _remove_unneeded(self, seqs: list[int]) -> None:
        if self.stream.config.retention == "interest":
            for consumer in self.by_name.values():
                seqs = [seq for seq in seqs if not consumer.needs(seq)]
        if seqs and self.removes_acked:
            self.stream.remove(seqs)
            self.store.commit.then(self._on_released, seqs)

    def _on_released(self, failure: Mq9Error | None, seqs: list[int]) -> None:
        if failure is not None:
            self._unneeded.add_all(seqs)
            self.clean_soon(_RETRY_S)

    def clean_soon(self, delay_s: float = 0.0) -> None:
        """Run a step of the removal of messages and rows, if there are any."""
        has_work = self._removed or self._unneeded.count or self._search is not None
        if has_work and self._timer is None and not self._is_closed:
            partition = self.stream.partition
            self._timer = partition.timers.at(partition.clock.monotonic_s() + delay_s, self._on_timer)

    def _on_timer(self) -> int:
        self._timer = None
        self._clean()
        return _STEP

    def _clean(self) -> None:
        if self._is_cleaning:
            return
        is_ready = self.stream.config.retention != "interest" or self._knows_needs
        if not self._removed and not is_ready:
            return  # `clean_soon` follows
        number = self._removed[-1] if self._removed else None
        is_last = number is not None and self.store.stage_cleanup(number, _STEP)
        if is_ready:
            if self._search is not None and next(self._search, None) is None:
                self._search = None
            self._remove_unneeded(self._unneeded.take(_STEP))
        self._is_cleaning = True
        self.store.commit.then(self._on_cleaned, number if is_last else None)

    def _on_cleaned(self, failure: Mq9Error | None, number: int | None) -> None:
        self._is_cleaning = False
        if failure is None and number in self._removed:
            self._removed.remove(number)
        self.clean_soon(_RETRY_S if failure is not None else 0.0)
