"""The streams of a partition: loads, creates, changes and deletes them.

A new or changed stream first reserves its subjects in the directory (directory.py). Then the change
is staged, and the directory gets the subjects when it is durable.

A shard can have thousands of streams. When it opens, the directory gets all of them, but most load
in steps, or when a request names them.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.core import (
    FOREVER,
    STREAM_PREFIX,
    Author,
    Definition,
    Done,
    Mailbox,
    OwningTenant,
    PartitionPart,
    Principal,
    Table,
    TenantItem,
    TenantItems,
    holds,
    ignore_result,
    owned_mailboxes,
    verified_payload,
)
from broker_node.core.streams import HIDDEN_STREAM, DiskMove, mailbox_key
from broker_node.protocols.jetstream.streams.advisories import advise_stream
from broker_node.protocols.jetstream.streams.config import (
    RESTORING,
    StreamConfig,
    check_new,
    stored_config,
    updated,
    while_restoring,
)
from broker_node.protocols.jetstream.streams.copies import check_places
from broker_node.protocols.jetstream.streams.directory import SlotDirectory
from broker_node.protocols.jetstream.streams.errors import JetStreamError, stream_not_found
from broker_node.protocols.jetstream.streams.host import StreamHost
from broker_node.protocols.jetstream.streams.retained_space import RetainedSpace
from broker_node.protocols.jetstream.streams.stream import Stream
from broker_node.protocols.jetstream.streams.subjects import Filter
from mq9.access.tenants import stream_prefixes
from mq9.common.base.shares import has_capacity
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import SLOTS, STREAMS_MAX
from mq9.errors import Mq9Error, StorageError

if TYPE_CHECKING:
    from broker_node.core import Partition

log = logging.getLogger("mq9.streams")

# So many streams load when a shard opens, in about 3 ms.
_LOADED_AT_ONCE: Final = internal_bound("jetstream.streams.loaded_at_once", 16)
_ALL_ROWS: Final = 1 << 30
_definitions: Final = msgspec.msgpack.Decoder(Definition)


@holds(for_requests="last_matches")
class Streams(PartitionPart):
    """All streams of one partition, in the staged state.

    A stream is in `_unloaded` until its mailbox becomes active, and then in `streams`. During its
    restore, a stream is *hidden*: `get` returns it, but `find` does not.
    """

    def __init__(self, partition: Partition, host: StreamHost) -> None:
        self.partition = partition
        self.host = host
        self.streams: dict[str, Stream] = {}  # those that are loaded
        self.last_matches: dict[Stream, dict[bytes, int]] = {}  # see wide_conditions.py
        self._is_closed = False
        self._retained: RetainedSpace | None = None
        self._unloaded: set[str] = set()
        # The account of each stream, by slot and name. It limits the number of streams.
        self._accounts: defaultdict[int, dict[str, str]] = defaultdict(dict)
        self._directories = {
            slot: SlotDirectory(host.directory, slot, partition.durable.commit, self._description)
            for slot in partition.shard or (0,)
        }

    def _slot_of(self, name: str) -> int:
        """Return the slot of a stream.

        A single server uses 0: it has one directory and one limit.
        """
        return self.partition.slot_of(STREAM_PREFIX + name.encode()) or 0

    def _directory_of(self, name: str) -> SlotDirectory:
        return self._directories[self._slot_of(name)]

    # --- Loading ----------------------------------------------------------------------------------

    def start(self) -> None:
        """Find the stored streams.

        Those in memory are from the partitions before a split or a merge.
        """
        partition = self.partition
        for slot in partition.shard or range(SLOTS):
            start = mailbox_key(STREAM_PREFIX, slot)
            for backend in (partition.durable, partition.memory):
                rows = backend.store.scan(Table.MAILBOX, start, start + b"\xff", _ALL_ROWS)
                for key, row in rows:
                    self._list(key[len(start) :].decode(errors="replace"), key, row)
        self.host.steps.run_all("", self._load_all())
        for directory in self._directories.values():
            directory.open()

    def _list(self, name: str, key: bytes, row: bytes) -> None:
        """Enter the stream of a MAILBOX row in the directory, without loading it."""
        try:
            definition = _definitions.decode(verified_payload(key, row))
        except StorageError:
            self._load(name)  # this reports the corruption
            return
        if definition.stream:
            slot = self._slot_of(name)
            if name not in self.streams:
                self._unloaded.add(name)
            self._accounts[slot][name] = definition.account
            self._directories[slot].set(
                name, stored_config(definition.stream).patterns, definition.account
            )

    def _load_all(self) -> Iterator[int]:
        for count, name in enumerate(sorted(self._unloaded), 1):
            if count > _LOADED_AT_ONCE and self.partition.shard is not None:
                yield 0
            if self._is_closed:
                return
            if name in self._unloaded:
                self._reload(name)

    def _load(self, name: str) -> None:
        try:
            self.partition.mailboxes.lookup(STREAM_PREFIX + name.encode())  # this calls `on_active`
        except StorageError as failure:
            log.error("a stream cannot be opened: %s; run `mq9 verify`", failure.text)  # noqa: TRY400  # corrupt data, not a bug
            if name in self._unloaded and not self.partition.has_intact_replica():
                self._unloaded.remove(name)
                self._directory_of(name).remove(name)

    def on_active(self, mailbox: Mailbox) -> None:
        """Make the `Stream` of a mailbox that was loaded or created."""
        if mailbox.definition.stream:
            mailbox.stream = stream = Stream(self, mailbox)
            self.streams[stream.name] = stream
            self._accounts[self._slot_of(stream.name)][stream.name] = stream.account
            if stream.name in self._unloaded and RESTORING in stream.config.metadata:
                # Its restore has ended with the previous leader.
                self.host.steps.run_later(stream.account, partial(self.discard_unfinished, stream))
            self._unloaded.discard(stream.name)
            stream.trimmer.start()
            if mailbox.address == HIDDEN_STREAM:
                self._retained = RetainedSpace.of(stream)

    def get(self, name: str) -> Stream | None:
        """The stream with this name, also if it is hidden.

        Raises an Mq9Error if it cannot be loaded.
        """
        if name in self._unloaded:
            self.partition.check_open()
            self.partition.mailboxes.lookup(STREAM_PREFIX + name.encode())
        return self.streams.get(name)

    def find(self, name: str) -> Stream:
        """The stream with this name. Raises 10059."""
        stream = self.streams.get(name) or self.get(name)
        if stream is None or RESTORING in stream.config.metadata:
            raise stream_not_found()
        return stream

    def info(self, stream: Stream) -> dict[str, Any]:
        """`Stream.info` with the best replicas of the slot.

        Monitors compare their number with `num_replicas`.
        """
        info = stream.info()
        others = self.host.directory.others
        followers = stream.config.num_replicas - 1
        if others is not None and followers > 0 and not stream.mailbox.backend.is_memory:
            info["cluster"]["replicas"] = others.replicas(self._slot_of(stream.name))[:followers]
        return info

    def _description(self, name: str, is_brief: bool) -> object:
        """Describe one stream for `Directory.describe`, or return None if it does not exist."""
        if (stream := self.get(name)) is None:
            return None
        if not is_brief:
            return msgspec.Raw(msgspec.json.encode(self.info(stream)))
        reserved = max(stream.config.max_bytes, 0)
        if stream.config.storage == "memory":
            return *stream.usage(), reserved, 0
        return *stream.usage(), 0, reserved

    def state_of(self, tenant: OwningTenant) -> TenantItems:
        """List the streams of a tenant with their consumers, and its retained messages of MQTT."""
        for prefix in stream_prefixes(tenant.name):
            yield from owned_mailboxes(self.partition, STREAM_PREFIX + prefix.encode(), "streams")
        stream = self.get(HIDDEN_STREAM.removeprefix(STREAM_PREFIX).decode())
        if stream is None:
            return
        for summaries in stream.summaries(Filter([f"{tenant.prefix}>".encode()])):
            for summary in summaries:
                yield TenantItem("retained messages", partial(stream.remove, (summary.last,)))
            yield None

    def has_moving_clients(self) -> bool:
        return any(stream.consumers.has_absent_clients() for stream in self.streams.values())

    def prepare_hand_over(self) -> None:
        for stream in self.streams.values():
            stream.consumers.save()

    def close(self) -> None:
        self._is_closed = True
        for directory in self._directories.values():
            directory.close()
        for stream in self.streams.values():
            stream.close(is_deleted=False)
        if self._retained is not None:
            self._retained.close()

    def _reserve(
        self, config: StreamConfig, account: str, then: Callable[[], None], done: Done
    ) -> None:
        """Call `then` when no other stream can get the subjects. `done` gets an error of both."""
        on_reserved = self._continuation(then, done)
        self._directory_of(config.name).reserve(config.name, config.patterns, on_reserved, account)

    def _continuation(self, then: Callable[[], None], done: Done) -> Done:
        """Return a callback that continues a request with `then`, or ends it with an error."""

        def proceed(failure: Mq9Error | None) -> None:
            if failure is not None:
                done(failure)
                return
            try:
                then()
            except Mq9Error as raised:
                done(raised)

        audit = self.partition.audit
        if audit is not None:
            then = audit.bind(then)
        return proceed

    # --- Creating ---------------------------------------------------------------------------------

    def create(
        self,
        config: StreamConfig,
        account: Principal,
        author: Author | None,
        done: Done,
        on_staged: Callable[[], None] = ignore_result,
    ) -> None:
        """Create a stream, unless it exists with the same configuration.

        Calls `done` when it is durable. `on_staged` can add rows to the same commit.
        """

        def stage() -> None:
            with self.partition.durable.commit.atomic():
                self._create(config, account, author, done)
                on_staged()

        check_new(config)
        if self.get(config.name) is not None:
            stage()
        else:
            self._reserve(config, account.name, stage, done)

    def create_hidden(
        self, config: StreamConfig, account: Principal, author: Author | None, done: Done
    ) -> None:
        """Create a stream for a restore, if `config` is possible now.

        `change` or `discard_unfinished` must follow.
        """

        def create() -> None:
            if self.get(config.name) is not None:
                raise JetStreamError(400, 10130, "stream name already in use, cannot restore")
            self._create(while_restoring(config), account, author, done)

        self._reserve(config, account.name, create, done)

    def _create(
        self, config: StreamConfig, account: Principal, author: Author | None, done: Done
    ) -> None:
        partition = self.partition
        address = STREAM_PREFIX + config.name.encode()
        is_taken = partition.mailboxes.lookup(address) is not None
        existing = self.streams.get(config.name)
        if existing is not None and existing.config == config:
            existing.writer.commit(done)  # Its creation may not be durable yet.
            return
        if is_taken:
            raise JetStreamError(
                400, 10058, "stream name already in use with a different configuration"
            )
        accounts = self._accounts[self._slot_of(config.name)]
        if not has_capacity(account.name, STREAMS_MAX, len(accounts), accounts.values()):
            raise JetStreamError(400, 10027, "maximum number of streams reached")
        check_places(partition, account.name, len(config.origins))
        # Only the durable store is replicated, so it has every stream that asks for replicas.
        wants_memory = config.storage == "memory"
        is_memory = wants_memory and config.num_replicas <= 1
        definition = Definition(
            0,
            partition.clock.wall_ms(),
            memory=is_memory,
            retention=FOREVER,
            stream=config.as_json(),
            author=author,
            has_memory_sizes=wants_memory,
        )

        def on_durable(failure: Mq9Error | None) -> None:
            if failure is None:
                self._directory_of(config.name).set(config.name, config.patterns, account.name)
                if RESTORING not in config.metadata:
                    advise_stream(partition, config.name, "create")
            else:
                self._forget(stream)
            done(failure)

        partition.check_open()
        backend = partition.memory if is_memory else partition.durable
        with backend.commit.atomic():
            mailbox = partition.mailboxes.create(address, definition, ignore_result, account)
            mailbox.last_id = mailbox.visible_id = max(config.first_seq - 1, 0)
            stream = self.streams[config.name]  # `on_active` has added it.
            stream.writer.commit(on_durable)

    # --- Changing ---------------------------------------------------------------------------------

    def update(
        self, config: StreamConfig, author: Author | None, done: Done, on_staged: Callable[[], None]
    ) -> None:
        """Change the configuration. `on_staged` can add rows to the same commit.

        Calls `done` when it is durable, and the stream is within its new limits.
        """
        stream = self.find(config.name)
        updated(stream.config, config)  # This rejects a forbidden change before the reservation.
        needs_disk = config.num_replicas > 1 and stream.mailbox.backend.is_memory
        if needs_disk:
            self._move_to_disk(stream, partial(self.update, config, author, done, on_staged), done)
        else:
            self.change(stream, config, author, done, on_staged)

    def _move_to_disk(self, stream: Stream, then: Callable[[], None], done: Done) -> None:
        """Close a stream as for a hand-over, and load it from its copy in the durable store."""
        stream.consumers.save()
        del self.streams[stream.name]
        self._unloaded.add(stream.name)
        proceed = self._continuation(then, done)

        def on_moved(failure: Mq9Error | None) -> None:
            self._reload(stream.name)
            proceed(failure)

        DiskMove(self.partition, stream.mailbox, on_moved).start()
        stream.close(is_deleted=False)

    def change(
        self,
        stream: Stream,
        config: StreamConfig,
        author: Author | None,
        done: Done,
        on_staged: Callable[[], None] = ignore_result,
    ) -> None:
        """Change the configuration as `update` does, also for a hidden stream.

        `done` gets all errors.
        """

        def stage() -> None:
            with self.partition.durable.commit.atomic():
                self._update(stream, config, author, done)
                on_staged()

        self._reserve(config, stream.account, stage, done)

    def _update(
        self, stream: Stream, config: StreamConfig, author: Author | None, done: Done
    ) -> None:
        if stream.is_closed:
            raise stream.closed_error()
        old = stream.config
        new = updated(stream.config, config)
        stream.consumers.check_limits(new.consumer_limits)
        check_places(
            self.partition, stream.mailbox.definition.account, len(new.origins) - len(old.origins)
        )
        was_as_strict = 0 < old.max_msgs_per_subject <= new.max_msgs_per_subject
        lowers_subject_limit = new.max_msgs_per_subject > 0 and not was_as_strict
        ends_restore = RESTORING in old.metadata

        def on_durable(failure: Mq9Error | None) -> None:
            if failure is not None:
                done(failure)
                return
            self._directory_of(stream.name).set(
                stream.name, new.patterns, stream.mailbox.definition.account
            )
            advise_stream(self.partition, stream.name, "create" if ends_restore else "modify")
            if ends_restore:
                stream.scheduler.load()
            if new.retention != old.retention and not stream.is_closed:
                stream.consumers.search_unneeded()
            job = stream.trimmer.apply_limits(of_subjects=lowers_subject_limit)
            self.host.steps.run(stream.account, partial(stream.trimmer.run_queued, job, done))

        stream.configure(new, author, on_durable)

    # --- Deleting ---------------------------------------------------------------------------------

    def discard_unfinished(self, stream: Stream) -> None:
        """Delete a stream if it is still hidden, because its restore has ended."""
        if RESTORING in stream.config.metadata and not stream.is_closed:
            self.partition.mailboxes.remove(stream.mailbox, ignore_result)

    def on_retired(self, stream: Stream) -> None:
        """Forget a stream whose removal is staged, and finish its deletion after the commit."""
        self._forget(stream)
        stream.mailbox.backend.commit.then(self._on_deleted, stream)

    def _forget(self, stream: Stream) -> None:
        if self.streams.get(stream.name) is stream:
            del self.streams[stream.name]
            del self._accounts[self._slot_of(stream.name)][stream.name]
        stream.close(is_deleted=True)
        if self._retained is not None and stream.mailbox.address == HIDDEN_STREAM:
            self._retained.close()

    def _on_deleted(self, failure: Mq9Error | None, stream: Stream) -> None:
        if failure is not None:
            # Later completions may still have to forget a new stream with this name.
            self.partition.hooks.call_soon(partial(self._reload, stream.name))
            return
        if RESTORING not in stream.config.metadata:
            advise_stream(self.partition, stream.name, "delete")
        # A new stream in the other backend can be durable already, and must keep its entry.
        successor = self.streams.get(stream.name)
        if successor is None or successor.mailbox.backend is stream.mailbox.backend:
            self._directory_of(stream.name).remove(stream.name)
        stream.end_cycles()

    def _reload(self, name: str) -> None:
        """Load a stream, unless it is moving or the partition has closed."""
        with suppress(Mq9Error):
            self.partition.check_open()
            self._load(name)
