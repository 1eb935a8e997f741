"""The consumers of one stream: creates, loads, changes and removes them.

Each change takes effect in memory at once, and is undone if its commit fails. Messages are
released to the cleaner only after that commit, because the consumer could still need them. The
exception is a consumer without `is_stored`: its creation and its removal wait for no commit.
"""

import logging
import secrets
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.core import Author, Done, Need, holds, ignore_result
from broker_node.protocols.jetstream.consumers.changes import Changes
from broker_node.protocols.jetstream.consumers.cleaner import Cleaner
from broker_node.protocols.jetstream.consumers.consumer import Consumer
from broker_node.protocols.jetstream.consumers.consumer_config import (
    STREAM_LIMITS,
    ConsumerConfig,
    Rule,
    enforce,
    limit_rules,
    update_rules,
)
from broker_node.protocols.jetstream.consumers.consumer_store import ConsumerRecord, ConsumerStore
from broker_node.protocols.jetstream.consumers.filter_tree import FilterTree
from broker_node.protocols.jetstream.consumers.pull import PullSender
from broker_node.protocols.jetstream.consumers.resumption import resume_after
from broker_node.protocols.jetstream.consumers.rights import delivery_needs
from broker_node.protocols.jetstream.consumers.scheduling import (
    ConsumerScheduler,
    Work,
    advance,
    finish,
)
from broker_node.protocols.jetstream.consumers.unacked import Unacked
from broker_node.protocols.jetstream.streams.errors import JetStreamError
from mq9.common.base.clock import stored_ms
from mq9.common.base.shares import Shares
from mq9.common.config.limits import STREAM_CONSUMERS_MAX
from mq9.errors import Mq9Error, StorageError, error

if TYPE_CHECKING:
    from broker_node.protocols.jetstream.streams.stream import Stream

log = logging.getLogger("mq9.jetstream")

_ACTION: Final = "advisory.v1.consumer_action"
_CONSUMER_ROWS: Final = 10  # The `Work` of loading or closing one consumer.
_NUMBER_BITS: Final = 62  # The size of `ConsumerRecord.number`.


@holds(for_requests="_removing")
class Consumers:
    """All consumers of one stream, and the listener for its events.

    The stored consumers are loaded in slices, or when a request names them. A name is never both in
    `_unloaded` and in `by_name`. Only `_add` and `_discard` change `by_name`, and they keep `tree`,
    `filtered` and the shares in step with it.
    """

    def __init__(self, stream: Stream) -> None:
        self.stream = stream
        self.store = ConsumerStore(
            stream.mailbox.backend, stream.mailbox.id, stream.partition.clock
        )
        # The memory of the broker's consumers by account: filter tokens, blocks of backlogs,
        # unacknowledged messages and pull requests.
        self.items = stream.host.consumer_items
        self.by_name: dict[str, Consumer] = {}  # The loaded consumers.
        self.filtered = 0  # How many of them have a filter.
        self.unfilled: set[Consumer] = set()  # These are searching their backlog.
        # An ordered set. The other consumers have no pending and no unacknowledged message.
        self.with_messages: dict[Consumer, None] = {}
        self.tree = FilterTree()
        self.changes = Changes(self)
        self.cleaner = Cleaner(self)
        parts = stream.partition.parts
        if ConsumerScheduler not in parts:
            parts.add(ConsumerScheduler(stream.partition))
        self.scheduler = parts[ConsumerScheduler]
        # Each consumer takes one place of its account in the broker, and one in the stream.
        self._broker_places = stream.host.consumer_places
        self._stream_places = Shares(STREAM_CONSUMERS_MAX)
        self._unloaded: dict[str, None] = {}
        # The numbers with rows that no loaded consumer has claimed. Once all consumers are loaded,
        # these belong to removed ones.
        self._without_record: set[int] = set()
        self._removing = 0  # The number of consumers whose removal is not durable yet.
        self._is_corrupt = False  # It is unknown which messages a consumer needs.
        stream.listeners.append(self)
        finish(stream, self._open())

    def __len__(self) -> int:
        return len(self.by_name) + len(self._unloaded)

    def names(self) -> list[str]:
        return sorted([*self.by_name, *self._unloaded])

    def get(self, name: str) -> Consumer | None:
        """Return the consumer with this name, if any, and load it if necessary."""
        if name in self._unloaded:
            del self._unloaded[name]
            self._load(name)
        return self.by_name.get(name)

    def find(self, name: str) -> Consumer:
        """Return the consumer with this name. Raises 10014 if there is none."""
        consumer = self.by_name.get(name) or self.get(name)
        if consumer is None:
            raise JetStreamError(404, 10014, "consumer not found")
        return consumer

    def infos(self) -> list[dict[str, Any]]:
        """The bodies of CONSUMER.INFO for all consumers."""
        return [self.find(name).info() for name in self.names()]

    def _open(self) -> Work:
        """Load the stored consumers, and resume the cleanup that a restart may have interrupted."""
        try:
            names = self.store.names()
            numbers = self.store.numbers()
            self._unloaded = dict.fromkeys(names)
            self._without_record = set(numbers)
            self.changes.purged = self.stream.first_seq() - 1
        except StorageError as failure:
            self._on_corruption(failure)
        yield from self._load_rest()
        if not self._is_corrupt:
            self.cleaner.removed_numbers += self._without_record
        self.cleaner.search()

    def _load_rest(self) -> Work:
        while self._unloaded:
            name, _ = self._unloaded.popitem()
            self._load(name)
            if (consumer := self.by_name.get(name)) is not None:
                yield _CONSUMER_ROWS + consumer.config.filter_tokens + len(consumer.unacked)

    def _load(self, name: str) -> None:
        try:
            if (record := self.store.record(name)) is not None:
                self._without_record.discard(record.number)
                config = msgspec.json.decode(record.config, type=ConsumerConfig)
                unacked = self.store.load(record.number, config)
                self._add(Consumer(self, config, record, unacked, is_loaded=True))
        except StorageError as failure:
            self._on_corruption(failure)

    def _on_corruption(self, failure: StorageError) -> None:
        """Report a corrupt consumer record, once.

        The corruption must not keep clients from other streams.
        """
        if not self._is_corrupt:
            log.error("damaged record of a consumer: %s; run `mq9 verify`", failure.text)
            self._is_corrupt = True
            self.stream.partition.on_corruption(failure)

    def _add(self, consumer: Consumer) -> None:
        self.by_name[consumer.name] = consumer
        self.tree.add(consumer)
        self._count(consumer, 1)

    def _discard(self, consumer: Consumer) -> None:
        del self.by_name[consumer.name]
        self.tree.remove(consumer)
        self._count(consumer, -1)

    def _count(self, consumer: Consumer, sign: int) -> None:
        account = consumer.record.account
        self._broker_places.add(account, sign)
        self._stream_places.add(account, sign)
        self.items.add(account, sign * consumer.config.filter_tokens)
        if not consumer.filter.is_all:
            self.filtered += sign

    def _close(
        self, consumer: Consumer, *, is_deleted: bool, successor: Consumer | None = None
    ) -> None:
        self._discard(consumer)
        if successor is not None:
            self._add(successor)
        finish(self.stream, consumer.close(is_deleted=is_deleted, successor=successor))

    # --- Requests ---------------------------------------------------------------------------------

    def check(self, config: ConsumerConfig) -> Work:
        """Raise an error if the configuration does not fit the stream.

        `create` or `update` must follow the last step at once.
        """
        yield from self._load_rest()
        # The check begins again if a consumer was added between two of its slices.
        additions = -1
        while additions != self.tree.additions:
            additions = self.tree.additions
            enforce(self._stream_rules(config))
            if self.stream.config.retention == "workqueue":
                yield from self._check_no_overlap(config)

    def _check_no_overlap(self, config: ConsumerConfig) -> Work:
        """Raise 10100 if another consumer has one of the subjects of this one."""
        for pattern in config.filters:
            for node in self.tree.overlapping(pattern):
                if node.consumers and any(other.name != config.name for other in node.consumers):
                    reason = "filtered consumer not unique on workqueue stream"
                    raise JetStreamError(400, 10100, reason)
                yield 1

    def check_control(self, consumer: Consumer, author: Author | None) -> None:
        """Raise FORBIDDEN if this user may not pause or reset a consumer.

        A push consumer delivers with the rights of its author. So the user needs the same rights,
        or must manage the stream.
        """
        if self._may_manage(author):
            return
        access = self.stream.partition.mailboxes.access
        if refusal := access.refusal_of_requester(author, self._needs_of(consumer.config)):
            raise error("FORBIDDEN", reason=refusal.reason)

    def _may_manage(self, author: Author | None) -> bool:
        needs = [Need("manage", self.stream.mailbox.address)]
        return self.stream.partition.mailboxes.access.refusal_of_requester(author, needs) is None

    def _needs_of(self, config: ConsumerConfig) -> list[Need]:
        """The rights that the author of a push consumer needs. A pull consumer needs none."""
        if not config.deliver_subject:
            return []
        return delivery_needs(self.stream.mailbox.address, config.deliver_subject.encode())

    def _has_place(self, account: str, author: Author | None) -> bool:
        """Whether the account may create one more consumer.

        A user who could raise `max_consumers` is not limited to a share of it.
        """
        places = self._stream_places
        limit = self.stream.config.max_consumers
        is_shared = limit > 0 and not self._may_manage(author)
        places.limit = min(limit, STREAM_CONSUMERS_MAX) if is_shared else STREAM_CONSUMERS_MAX
        if 0 < limit <= len(self):
            return False
        return places.has_capacity(account) and self._broker_places.has_capacity(account)

    def create(
        self,
        config: ConsumerConfig,
        account: str,
        author: Author | None,
        done: Done,
        reply_to: bytes,
    ) -> Consumer:
        """Add a consumer with a new name.

        `done` runs when it is durable. `reply_to` is that of the request.
        """
        stream = self.stream
        if self._is_corrupt:
            raise error(
                "DATA_DAMAGED", reason="a record of a consumer of this stream cannot be read"
            )
        needed_items = 1 + config.filter_tokens
        if not self._has_place(account, author) or not self.items.has_capacity(
            account, needed_items
        ):
            raise _no_capacity()
        if config.is_stored and not stream.mailbox.backend.is_writable:
            if config.durable_name or config.ack_policy != "none":
                raise stream.mailbox.backend.refuse()
            config.mem_storage = True  # So clients can still read keys and objects.
        record = ConsumerRecord(
            number=secrets.randbits(_NUMBER_BITS),
            config=msgspec.json.encode(config),
            created_ms=stream.partition.clock.wall_ms(),
            last_seq=stream.last_seq,
            account=account,
            author=author,
        )
        after = resume_after(stream, config, reply_to)
        if after is None:
            after = self.start_after(config)
        consumer = Consumer(self, config, record, Unacked(after))
        self._add(consumer)

        def on_stored(failure: Mq9Error | None) -> None:
            if failure is None:
                consumer.advise("ADVISORY.CONSUMER.CREATED", _ACTION, action="create")
                if consumer.pause_s():
                    consumer.advise_pause()
            elif not consumer.is_closed:
                self._close(consumer, is_deleted=True)
            done(failure)

        # In a cluster, an ephemeral consumer in memory has rows too, but does not wait for them.
        if consumer.has_rows:
            self.store.stage_record(config.name, record)
            consumer.save(on_stored if config.is_stored else None)
        if not config.is_stored:
            stream.partition.hooks.call_soon(lambda: on_stored(None))
        return consumer

    def check_limits(self, limits: dict[str, int]) -> None:
        """Raise 10069 if the stream cannot get these `consumer_limits`."""
        if limits == self.stream.config.consumer_limits:
            return
        if self._unloaded:
            raise error("UNAVAILABLE", reason="the stream is loading its consumers")
        configs = [each.config for each in self.by_name.values()]
        if not configs:
            return
        for name in STREAM_LIMITS:
            highest = max(configs, key=attrgetter(name))
            for is_broken, _, reason in limit_rules(highest, limits):
                if is_broken:
                    raise JetStreamError(
                        500, 10069, f"change to limits violates consumers: {highest.name}: {reason}"
                    )

    def start_after(self, config: ConsumerConfig) -> int:
        """Return the position at which a new consumer with this configuration begins."""
        stream = self.stream
        if config.deliver_policy == "new":
            return stream.last_seq
        start = config.opt_start_seq
        if config.opt_start_time:
            start = stream.seq_at(stored_ms(stream.partition.clock, config.start_ms))
        return max(start, stream.first_seq(), 1) - 1

    def _stream_rules(self, config: ConsumerConfig) -> Iterator[Rule]:
        stream = self.stream.config
        target = config.deliver_subject.encode()
        is_alone = self.stream.partition.shard is None
        yield (
            config.num_replicas > 1 and is_alone,
            10074,
            "replicas > 1 not supported in non-clustered mode",
        )
        yield (
            config.num_replicas > max(stream.num_replicas, 1),
            10126,
            "consumer config replica count exceeds parent stream",
        )
        yield (
            target and self.stream.accepted.matches(target),
            10081,
            "consumer deliver subject forms a cycle",
        )
        if target and config.name not in self.by_name:
            refusal = self.stream.host.outlet.streams.refusal(target)
            yield bool(refusal), 10112, refusal
        if stream.retention != "workqueue":
            return
        needs_ack = "consumer in pull mode requires explicit ack policy on workqueue stream"
        yield config.ack_policy == "none" and not target, 10084, needs_ack
        yield config.ack_policy != "explicit", 10098, "workqueue stream requires explicit ack"
        yield (
            config.deliver_policy != "all",
            10101,
            "consumer must be deliver all on workqueue stream",
        )
        is_update = config.name in self.by_name
        has_others = len(self) > (1 if is_update else 0)
        yield (
            has_others and not config.filters,
            10099,
            "multiple non-filtered consumers not allowed on workqueue stream",
        )

    def next_author(
        self, consumer: Consumer, config: ConsumerConfig, author: Author | None
    ) -> Author | None:
        """The author after a CONSUMER.CREATE of this user.

        A repetition takes over only a consumer that has stopped.
        """
        old = consumer.record.author
        if config != consumer.config or old is None:
            return author
        access = self.stream.partition.mailboxes.access
        has_stopped = access.refusal(old, self._needs_of(config)) is not None
        return author if has_stopped else old

    def update(
        self, consumer: Consumer, config: ConsumerConfig, author: Author | None, done: Done
    ) -> None:
        """Change the configuration and the author. `done` runs when they are durable."""
        old, old_record = consumer.config, consumer.record
        more_tokens = config.filter_tokens - old.filter_tokens
        if more_tokens > 0 and not self.items.has_capacity(old_record.account, more_tokens):
            raise _no_capacity()
        enforce(update_rules(old, config))
        if config.deliver_subject != old.deliver_subject and consumer.sender.has_client():
            raise JetStreamError(400, 10013, "consumer name already in use")
        record = msgspec.structs.replace(
            old_record, config=msgspec.json.encode(config), author=author
        )
        search = self.cleaner.search_for(consumer)

        def on_stored(failure: Mq9Error | None) -> None:
            if failure is not None and not consumer.is_closed:
                self._undo_update(consumer, old_record)
            elif config.filters != old.filters:
                self.cleaner.asks_by_filter |= len(consumer.unacked) > 0
                search()
            elif failure is None and config.pause_until != old.pause_until:
                consumer.advise_pause()
            done(failure)

        self._configure(consumer, config, record)
        if consumer.has_rows and record != old_record:
            self.store.stage_record(config.name, record)
            consumer.save(is_complete=True)  # A new filter may not include the latest deliveries.
        self.store.commit.then(on_stored)

    def _undo_update(self, consumer: Consumer, old_record: ConsumerRecord) -> None:
        """Return to the stored definition of a consumer, or to `old_record` if it has none."""
        record = self.store.record(consumer.name)
        if record is None or record.number != old_record.number:
            record = old_record
        self._configure(consumer, msgspec.json.decode(record.config, type=ConsumerConfig), record)

    def _configure(
        self, consumer: Consumer, config: ConsumerConfig, record: ConsumerRecord
    ) -> None:
        if config.filters == consumer.config.filters:
            # It must keep its nodes in the tree, which can have changes that wait for their round.
            consumer.configure(config, record)
            return
        self._discard(consumer)
        consumer.configure(config, record)
        self._add(consumer)

    def reset(self, old: Consumer, seq: int, done: Done) -> Consumer:
        """Replace a consumer with one that begins at this sequence, and has delivered nothing."""
        record = msgspec.structs.replace(old.record, number=secrets.randbits(_NUMBER_BITS))
        consumer = Consumer(self, old.config, record, Unacked(seq - 1))
        search = self.cleaner.search_for(old)
        self._close(old, is_deleted=False, successor=consumer)

        def on_stored(failure: Mq9Error | None) -> None:
            if failure is not None and not consumer.is_closed:
                self._close(consumer, is_deleted=False)
            self._on_removed(failure, old, search, done)

        self._removing += 1
        consumer.has_rows = old.has_rows
        if old.has_rows:
            self.store.stage_record(old.name, consumer.record)
        consumer.save(on_stored)
        return consumer

    def remove(self, consumer: Consumer, done: Done = ignore_result) -> None:
        """Delete a consumer. `done` runs when this is durable."""
        search = self.cleaner.search_for(consumer)
        self._close(consumer, is_deleted=True)

        def on_deleted(failure: Mq9Error | None) -> None:
            if failure is None:
                consumer.advise("ADVISORY.CONSUMER.DELETED", _ACTION, action="delete")
            done(failure)

        is_stored = consumer.config.is_stored
        if consumer.has_rows:
            self._removing += 1
            self.store.stage_record(consumer.name, None)
            self.store.commit.then(
                self._on_removed, consumer, search, on_deleted if is_stored else ignore_result
            )
        if not is_stored:
            search()
            on_deleted(None)

    def _on_removed(
        self, failure: Mq9Error | None, consumer: Consumer, search: Callable[[], None], done: Done
    ) -> None:
        """Clean up after the commit of a consumer's removal, or bring the consumer back."""
        self._removing -= 1
        if failure is None:
            self.cleaner.removed_numbers.append(consumer.record.number)
            search()
        elif not self.stream.is_closed:
            self.stream.partition.hooks.call_soon(lambda: self._restore(consumer.name))
            self._removing += 1
        done(failure)

    def _restore(self, name: str) -> None:
        """Load a consumer again after its removal has failed.

        The other changes of that commit have failed too, so their consumers are gone by now.
        """
        self._removing -= 1
        if not self.stream.is_closed and name not in self.by_name:
            self._load(name)
        self.search_unneeded()

    # --- Events of the stream ---------------------------------------------------------------------

    def on_stored(self, first: int, last: int) -> None:
        if self.by_name or self.stream.config.retention == "interest":
            self.changes.on_stored(first, last)

    def on_removed(self, seq: int, subject: bytes) -> None:
        if self.by_name:
            self.changes.on_removed(seq, subject)

    def on_purged(self, last: int, is_trimmed: bool = False) -> None:
        """Tell the consumers that all messages up to this sequence are gone.

        `is_trimmed` says that a limit has removed them.
        """
        self.changes.on_purged(last, is_trimmed=is_trimmed)

    def after_purge(self, pattern: bytes) -> None:
        """Tell the consumers that a purge or a rollup has ended.

        `pattern` is its filter, or empty.
        """
        if self.by_name:
            self.changes.after_purge(pattern)

    def on_closed(self, is_deleted: bool) -> None:
        """Close all consumers, because the stream is deleted or moves, or the broker stops."""
        # A broker that stops has no further iteration, so it does all the work at once.
        is_stopping = not is_deleted and self.stream.partition.shard is None
        if is_stopping:
            self.save()
        self.cleaner.close()
        self._unloaded.clear()
        for consumer in self.by_name.values():
            consumer.is_closed = True
        steps = self._close_all(is_deleted=is_deleted)
        while is_stopping and advance(steps):
            pass
        if is_deleted:
            finish(self.stream, steps)
        elif self.by_name:  # All streams of a shard close together, so they must yield.
            self.stream.host.steps.run(self.stream.account, partial(finish, self.stream, steps))

    def _close_all(self, *, is_deleted: bool) -> Work:
        for consumer in list(self.by_name.values()):
            self._discard(consumer)
            yield from consumer.close(is_deleted=is_deleted)
            yield _CONSUMER_ROWS + consumer.config.filter_tokens

    def refer_weakly(self, stream: Stream) -> None:
        """See `Stream.end_cycles`."""
        self.stream = stream
        self.changes.refer_weakly(weakref.proxy(self))
        self.cleaner.refer_weakly(weakref.proxy(self))

    def on_shutdown(self, is_leaving: Callable[[bytes], bool]) -> None:
        """End the pull requests of the clients that the stopping broker disconnects."""
        for consumer in self.by_name.values():
            if isinstance(consumer.sender, PullSender):
                consumer.sender.on_shutdown(is_leaving)

    def has_absent_clients(self) -> bool:
        """Whether a pull request waits for a client that may be moving to another broker."""
        return any(
            isinstance(each.sender, PullSender) and each.sender.has_absent
            for each in self.by_name.values()
        )

    def save(self) -> None:
        """Stage all changes now, because the partition closes or moves."""
        for consumer in self.by_name.values():
            if not consumer.is_saved:
                consumer.save(is_complete=True)

    # --- Messages that no consumer needs ----------------------------------------------------------

    @property
    def removes_acked(self) -> bool:
        """Whether a message only stays until it is acknowledged."""
        return self.stream.config.retention != "limits"

    @property
    def knows_needs(self) -> bool:
        """Whether every consumer can say which messages it needs."""
        return not (self._removing or self._is_corrupt or self._unloaded or self.unfilled)

    def search_unneeded(self) -> None:
        """Search for messages to remove, because the consumers may need fewer than before."""
        self.cleaner.search()


def _no_capacity() -> JetStreamError:
    return JetStreamError(400, 10026, "maximum consumers limit reached")
