"""A partition: the mailboxes of one shard, and the components that work on them.

A single server has one partition for all slots. A broker in a cluster has one for each shard that
it leads. It opens the partition when it may serve the shard, and closes it when it may not. A
change of leader therefore never has to separate the state of one shard from shared state.

Handlers of mailbox commands use a partition and nothing else. The class has three jobs:

- `_build_components` creates the components, and gives each one those that precede it.
- A component that must reach a later one calls an event of the partition, such as `on_dead_letter`.
  These methods only pass the call on, which keeps the dependencies of the components one-way.
- The methods for handlers wait for commits, ask the parts of the extensions (partition_part.py),
  and prepare the hand-over to another leader.

Callbacks of commits and scans can outlive `close`. Work that continues after a wait therefore calls
`check_open`, so that its client retries at the next leader.
"""

import secrets
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Any, Protocol

from broker_node.base.callbacks import ignore_result
from broker_node.base.dialect import Dialect
from broker_node.base.holdings import holds
from broker_node.base.scans import Scan
from broker_node.mailbox.archive.archiver import Archiver
from broker_node.mailbox.archive.uploader import Uploader
from broker_node.mailbox.awaited import AwaitedMailboxes
from broker_node.mailbox.context.context import Contexts
from broker_node.mailbox.context.entries import ConversationEntries
from broker_node.mailbox.host import PartitionHost
from broker_node.mailbox.listing import Page
from broker_node.mailbox.mailboxes import Mailboxes
from broker_node.mailbox.model import ConnectionId, Mailbox, StorageBackend, Transfer
from broker_node.mailbox.operations.answers import Answers
from broker_node.mailbox.operations.dead_letters import DeadLetters
from broker_node.mailbox.operations.reclaimer import Reclaimer
from broker_node.mailbox.operations.returns import Returns
from broker_node.mailbox.operations.sends import AtomicSends
from broker_node.mailbox.reading.ack_processor import AckProcessor
from broker_node.mailbox.reading.fetcher import Fetcher
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.mailbox.reading.hand_over import HandOver
from broker_node.mailbox.reading.reader import MessageReader
from broker_node.mailbox.reading.release import Release
from broker_node.mailbox.recorded_replies import RecordedReplies
from broker_node.mailbox.reports.description import describe, describing_rows, summarize
from broker_node.mailbox.reports.load import ask_load
from broker_node.mailbox.reports.waiting import Obstacle
from broker_node.mailbox.routing.pins import Pins
from broker_node.mailbox.state.delivery import Claim, Delivery, Lease
from broker_node.mailbox.state.group import Group
from broker_node.mailbox.tasks.claims import Claims
from broker_node.mailbox.tasks.eviction import Eviction
from broker_node.mailbox.tasks.labels import holder_of
from broker_node.mailbox.tasks.pressure import EvictionPolicy
from broker_node.mailbox.tasks.tasks import Tasks
from broker_node.mailbox.writing.delay_queue import DelayQueue
from broker_node.mailbox.writing.deleter import MessageDeleter
from broker_node.mailbox.writing.id_mover import IdMover
from broker_node.mailbox.writing.retention import Retention
from broker_node.mailbox.writing.transfers import Transfers
from broker_node.mailbox.writing.writer import MessageWriter
from broker_node.partitions.partition_part import PartitionPart, Parts
from broker_node.partitions.partition_timer import PartitionTimer
from broker_node.partitions.tenant_state import OwningTenant, TenantItems
from broker_node.pubsub.client import Client
from broker_node.pubsub.sublist import Subscription
from broker_node.storage.commit import Commit, GroupCommit
from broker_node.storage.interface import Row, Store
from broker_node.storage.layout import slot_of
from broker_node.storage.object_rows import ObjectLink
from broker_node.v1.push_dispatcher import Position, PushDispatcher, PushSubscription
from broker_node.v1.wire import new_push_subscription
from mq9.common.config.limits import PUSH_RETRY_S, SLOTS
from mq9.errors import Mq9Error, NotLoaded, StorageError, error
from mq9.protocol.message import Fetched, StoredMessage


class Requester(Protocol):
    """The part of a request that a scan needs."""

    client: Client

    def fail(self, failure: Mq9Error) -> None:
        """Reject the request."""


class PartOpener(Protocol):
    """The part of an `Extension` that a partition needs."""

    def open(self, partition: Partition) -> PartitionPart | None:
        """Return the extension's part for a partition that has all core components, if any."""


@holds(for_clients="_push_subscriptions")
class Partition:
    """The components that work on the mailboxes, and the events between them.

    Its owner calls `reclaimer.step` a few times a second, and `close` once.
    """

    def __init__(
        self,
        host: PartitionHost,
        store: Store,
        commit: Commit,
        extensions: Iterable[PartOpener],
        *,
        shard: range | None = None,
        slots: int = SLOTS,
    ) -> None:
        """Open the partition for `shard`, a range of the `slots`, or for a single server if None.

        The caller closes `store` and its `commit`.
        """
        self.settings = host.settings
        self.clock = host.clock
        self.hooks = hooks = host.hooks
        self.shard = shard
        self._first_slot = None if shard is None else shard.start
        self._owner = host.owner
        self._fence = secrets.randbits(62)
        self._is_closed = False
        self._timer = PartitionTimer(host, lambda: self.timers)
        self.awaited = AwaitedMailboxes()

        # The two stores of mailboxes.
        self.durable = StorageBackend(
            store,
            commit,
            host.accounts,
            is_memory=False,
            shard=shard,
            slots=slots,
            archive=host.archive,
        )
        self._memory_commit = GroupCommit(
            host.memory,
            self.clock,
            call_soon=hooks.call_soon,
            call_soon_threadsafe=hooks.call_soon_threadsafe,
            mode="inline",
        )
        self.memory = StorageBackend(
            host.memory,
            self._memory_commit,
            host.accounts,
            is_memory=True,
            shard=shard,
            slots=slots,
        )
        self.mailboxes = Mailboxes(host, self.durable, self.memory, self, slots)
        self.audit = self.mailboxes.audit  # None: there is no audit log
        self.timers = self.mailboxes.timers

        self._build_components(host)

        # The extensions.
        self.parts = Parts()
        self._attached: list[PartitionPart] = []
        self._attach(extensions)
        # This comes last, because nobody closes a partition whose constructor has raised an error.
        self.mailboxes.open(host.active)

    def _build_components(self, host: PartitionHost) -> None:
        """Create the components. Each gets earlier ones, and reaches later ones through events."""
        # mailbox/reading/.
        self.reader = MessageReader(self.mailboxes)
        self.groups = GroupStore(self.reader)
        self.fetcher = Fetcher(self.mailboxes, self.groups, self._timer.call_when_served, self)
        self.ack_processor = AckProcessor(self.mailboxes, self.fetcher)
        for backend in (self.durable, self.memory):
            backend.readers, backend.audit = self.fetcher, self.audit
            backend.check_fixed_tags = self.groups.fixed_tags.on_changed

        # mailbox/archive/.
        self.archiver = Archiver(self.mailboxes, host.archive_pace)
        self.uploader = Uploader(self.archiver, host.objects) if host.objects is not None else None

        # mailbox/writing/: single messages.
        self.deleter = MessageDeleter(self.mailboxes, self.archiver, self.fetcher.on_capacity)
        self.retention = Retention(self.mailboxes, self.groups, self.deleter, host.archive_pace)
        self.writer = MessageWriter(self.mailboxes, self.fetcher, self.deleter, self.retention)
        self.delay_queue = DelayQueue(
            self.mailboxes, self.writer, self.on_task_due, self.on_task_replaced
        )
        self.transfers = Transfers(self.writer, self.delay_queue, self._owner, self, self.awaited)
        self._id_mover = IdMover(self.mailboxes)
        self.replies = RecordedReplies(self.mailboxes)

        # mailbox/tasks/ and mailbox/context/, and the changes that can concern a task.
        self.pins = Pins(self.mailboxes, self.transfers, partial(ask_load, self.writer))
        self.tasks = Tasks(self.writer, self.transfers, self.pins, host.scout)
        self.contexts = Contexts(self.writer, self.transfers, host)
        self.entries = ConversationEntries(self.writer, self.transfers, self.contexts)
        self.claims = Claims(self.mailboxes, self.tasks.store, self.transfers)
        self.sends = AtomicSends(self.writer, self.transfers, self.tasks, self.contexts)
        self.answers = Answers(self.mailboxes, self.tasks, self.sends, self.transfers)
        self.returns = Returns(self.mailboxes, self.groups, self.transfers, self.tasks.inputs)
        self.dead_letters = DeadLetters(
            self.ack_processor, self.deleter, self.transfers, self.tasks
        )
        self.pressure: EvictionPolicy = EvictionPolicy(
            self.mailboxes, self.retention, Eviction(self.mailboxes, self.tasks)
        )
        self.reclaimer = Reclaimer(
            self.writer, self.archiver, self.tasks, self.pressure, pins=self.pins
        )

        # v1/.
        self.push_dispatcher = PushDispatcher(self.mailboxes, self.fetcher)
        self._push_subscriptions: dict[Subscription, PushSubscription] = {}
        self._hand_over = HandOver(self.fetcher.leases, self.push_dispatcher.pause_claims)

    def _attach(self, extensions: Iterable[PartOpener]) -> None:
        """Open and start the part of each extension. If one fails, close the earlier ones."""
        try:
            for extension in extensions:
                part = extension.open(self)
                if part is not None:
                    self._attached.append(self.parts.add(part))
                    part.start()
        except Mq9Error:
            for attached in self._attached:
                attached.close()
            raise

    # --- For handlers -----------------------------------------------------------------------------

    def slot_of(self, address: bytes) -> int | None:
        """Return the slot of an address, even outside this shard, or None on a single server."""
        return self.durable.slot_of(address)

    def run_when_visible(
        self, mailbox: Mailbox, run: Callable[[], None], fail: Callable[[Mq9Error], None]
    ) -> None:
        """Call `run` when all earlier messages are visible. `fail` gets an Mq9Error from it."""
        if mailbox.staged_ops:
            self.run_after_commit(mailbox, run, fail)
        else:
            self._run(None, run, fail)

    def run_after_commit(
        self, mailbox: Mailbox, run: Callable[[], None], fail: Callable[[Mq9Error], None]
    ) -> None:
        """Like `run_when_visible`, once all earlier changes are durable or have failed."""
        step = self.audit.bind(run) if self.audit is not None else run
        mailbox.backend.commit.then(self._run, step, fail)

    def run_after_task(
        self,
        mailbox: Mailbox,
        task: bytes,
        run: Callable[[], None],
        fail: Callable[[Mq9Error], None],
    ) -> None:
        """Call `run` when the staged changes of a task are durable.

        An earlier request of the same client may have caused them, so `run` must see them.
        """
        if task in mailbox.staged.tasks:
            self.run_after_commit(mailbox, run, fail)
        else:
            run()

    def _run(
        self, _: Mq9Error | None, run: Callable[[], None], fail: Callable[[Mq9Error], None]
    ) -> None:
        try:
            self.check_open()
            run()
        except Mq9Error as failure:
            fail(failure)

    def run_scan(self, request: Requester, mailbox: Mailbox, scan: Scan) -> None:
        """Run a scan of the mailbox for a request, when all earlier messages are visible."""

        def while_open() -> Scan:
            self.check_open()
            for rows in scan:
                yield rows
                self.check_open()

        def start() -> None:
            self.mailboxes.scans.run(
                request.client.id, while_open(), request.fail, request.client.account.name
            )

        self.run_when_visible(mailbox, start, request.fail)

    def client_error(self, failure: Mq9Error) -> Mq9Error:
        """Return the error for the client: UNAVAILABLE if another broker can repair the data."""
        if not isinstance(failure, StorageError) or failure.code != "DATA_DAMAGED":
            return failure
        self.on_corruption(failure)
        if not self.has_intact_replica():
            return failure
        reason = (
            "the data of this broker is damaged; a broker with an intact copy takes over, retry"
        )
        return error("UNAVAILABLE", reason=reason)

    def find_public(
        self, page: Page, found: list[tuple[bytes, dict[str, Any]]]
    ) -> Generator[int, None, bytes]:
        """Add one page of public mailboxes to `found`, each with its position. This is a scan.

        Returns the position after which the next page begins, or empty at the end. A position is
        one byte for the backend, and then the MAILBOX key: two bytes for the slot, and the address.
        """
        first_backend, after = 0, b""
        if page.after:
            first_backend, after = page.after[0], page.after[3:]
        backends = (self.durable, self.memory)
        for backend_number in range(first_backend, len(backends)):
            backend = backends[backend_number]
            while not backend.public.is_complete:
                yield self.mailboxes.index_public(backend)
                self.check_open()

            while (address := backend.public.find_next(page.slot, after, page.prefix)) is not None:
                after = address
                is_match = page.search is None or page.search.has_text(address)
                mailbox = self.mailboxes.lookup(address) if is_match else None
                if mailbox is None:
                    yield 1  # The mailbox does not match, or has expired.
                else:
                    position = bytes((backend_number,)) + backend.mailbox_key(address)
                    found.append((position, self._describe_public(mailbox, is_full=page.full)))
                    if len(found) >= page.limit:
                        return position
                    yield describing_rows(mailbox) if page.full else 1
                self.check_open()
            after = b""
        return b""

    def _describe_public(self, mailbox: Mailbox, *, is_full: bool) -> dict[str, Any]:
        """Return the entry of a mailbox in the list of public ones."""
        if is_full:
            return describe(mailbox, self.groups, self.clock, for_owner=False)
        return summarize(mailbox)

    def wakes_worker(self, mailbox: Mailbox) -> bool:
        """Return whether any part starts a worker when this mailbox has work."""
        return any(part.wakes_worker(mailbox) for part in self._attached)

    def obstacle_of(self, mailbox: Mailbox) -> Obstacle | None:
        """Return the first reason of any part why it cannot wake a worker for this mailbox."""
        for part in self._attached:
            if obstacle := part.obstacle_of(mailbox):
                return obstacle
        return None

    def fields_of(self, mailbox: Mailbox) -> dict[str, Any]:
        """Return the fields that the extensions add to the description of a mailbox."""
        return {
            name: value
            for part in self._attached
            for name, value in part.fields_of(mailbox).items()
        }

    def search_hidden(self, address: bytes, has_text: Callable[[bytes], bool]) -> dict[str, Any]:
        """Return the fields of all parts for a hidden mailbox: see `PartitionPart.search`."""
        return {
            name: value
            for part in self._attached
            for name, value in part.search(address, has_text).items()
        }

    def listed(self, having: str, mailbox: Mailbox) -> object:
        """Return the first value that any part lists for a mailbox: see `PartitionPart.listed`."""
        for part in self._attached:
            if value := part.listed(having, mailbox):
                return value
        return None

    def state_of(self, tenant: OwningTenant) -> TenantItems:
        """Yield what all parts keep for a tenant: see `PartitionPart.state_of`."""
        for part in self._attached:
            yield from part.state_of(tenant)

    def request_leader(
        self,
        address: bytes,
        subject: bytes,
        body: bytes,
        done: Callable[[Mq9Error | None, bytes], None],
    ) -> None:
        """Send a request to the leader of an address, in a cluster. A broken link repeats it."""
        self._owner.request_slot(slot_of(address, self.mailboxes.slots), subject, body, done)

    def has_moved(self) -> bool:
        """Return whether the partition has closed in a cluster, so another may have its slots."""
        return self._is_closed and self.shard is not None

    def check_open(self) -> None:
        """Raise UNAVAILABLE if the partition `has_moved`."""
        if self.has_moved():
            raise error("UNAVAILABLE", reason="the mailbox is moving to another broker")

    def prepare_reshape(self) -> bool:
        """Move all rows into their own slots, and return whether that is complete.

        Call this repeatedly while a split or a merge is wanted: see id_mover.py.
        """
        return self._id_mover.separate()

    def kept_slots(self) -> list[int]:
        """Return the slots with mailboxes in memory, which cannot move to another broker."""
        return sorted(
            slot for slot, count in self.memory.mailbox_counts.items() if count and slot is not None
        )

    def can_hand_over(self, *, stays: bool = False) -> bool:
        """Return whether there is no `hand_over_obstacle`."""
        return not self.hand_over_obstacle(stays=stays)

    def hand_over_obstacle(self, *, stays: bool = False) -> str:
        """Return why a client could lose something in a hand-over now, or empty if none would.

        Call this repeatedly: see hand_over.py. `stays` says that the next partition is on this
        broker, and so gets the mailboxes in memory.
        """
        if self.memory.mailboxes and not stays:
            return "it has memory mailboxes"
        if self.mailboxes.frozen:
            return "a stream is moving to the disk"
        if obstacle := self._hand_over.ask(is_of_many=stays or self.durable.width > 1):
            return obstacle
        if self.push_dispatcher.is_waiting():
            return "a subscriber does not read its messages"
        return ""

    def prepare_hand_over(self, *, stays: bool = False) -> bool:
        """If `can_hand_over`, stage what the next partition needs, and return True."""
        if not self.can_hand_over(stays=stays):
            return False
        self.stage_hand_over()
        return True

    def stage_leases_ahead(self, step_rows: int) -> Iterator[None]:
        """Return steps that make `stage_hand_over` short. Wait for the commit after each one."""
        return self._hand_over.stage_ahead(step_rows)

    def stage_hand_over(self) -> None:
        """Stage what the next partition needs. With an obstacle, some deliveries may repeat."""
        self.save_parts()
        self._hand_over.stage_deliveries()

    def save_parts(self) -> None:
        """Stage what the extensions of the next leader need."""
        for part in self._attached:
            part.prepare_hand_over()

    def has_moving_clients(self) -> bool:
        """Return whether any part has clients that are still moving to another broker."""
        return any(part.has_moving_clients() for part in self._attached)

    def next_fence(self) -> int:
        """Return the number for a new fencing token, unique also across restarts and leaders."""
        self._fence += 1
        return self._fence

    def check_level(self, level: int, what: str) -> None:
        """Raise UNAVAILABLE if a broker lacks this level. `what` names the feature, as a plural."""
        if self._owner.feature_level < level:
            raise error("UNAVAILABLE", reason=f"{what} need the newest release on all brokers")

    @property
    def feature_level(self) -> int:
        """The feature level of the cluster, or of the single server."""
        return self._owner.feature_level

    # --- Clients ----------------------------------------------------------------------------------

    def subscribe(
        self,
        client: Client,
        sub: Subscription,
        position: Position | None = None,
        on_message: Callable[[Mailbox, Fetched], None] | None = None,
    ) -> None:
        """Start to push the messages of a mailbox to a subscription of the v1 dialect.

        `position` says how far another broker has served the subscription. `on_message` runs before
        each delivery.
        """
        client.dialect = client.dialect or Dialect.V1
        push = new_push_subscription(self.mailboxes, client, sub, on_message)
        if position is not None:
            push.mailbox_id, push.after = position
        if push.group:
            client.limit_send_buffer()
        self._push_subscriptions[sub] = push
        try:
            self.push_dispatcher.add(push)
        except StorageError:
            # In a cluster the subscription stays, and moves with its slot to an intact replica.
            if self.shard is None:
                raise

    def subscription_of(self, sub: Subscription) -> PushSubscription | None:
        """Return the state of a subscription, which says what it has received, or None."""
        return self._push_subscriptions.get(sub)

    def unsubscribe(self, sub: Subscription) -> None:
        """Stop pushing messages to a subscription."""
        push = self._push_subscriptions.pop(sub, None)
        if push is not None:
            self.push_dispatcher.remove(push)

    def client_closed(self, client: Client, *, is_known_undelivered: bool = True) -> None:
        """Release the leases and the undelivered messages of a connection that has closed.

        `is_known_undelivered` is False if the client may have received more than this broker knows.
        """
        if client.presence.is_sent_away:
            self.fetcher.leases.detach(client.id)
        self.on_disconnected(client.id)
        self.push_dispatcher.client_closed(client, is_known_undelivered=is_known_undelivered)

    def client_writable(self, client: Client) -> None:
        """Resume deliveries to a client whose socket has accepted its queued bytes."""
        self.fetcher.on_writable(client.id)
        self.push_dispatcher.client_writable(client)

    def end_waits(self, owner: ConnectionId) -> None:
        """Reject the waiting requests of a connection that the broker is closing."""
        self.fetcher.end_waits(owner)
        self.tasks.watches.end_waits(owner)

    def on_disconnected(self, owner: ConnectionId) -> None:
        """A connection closed, here or at another broker: its leases and waiting requests end."""
        self.fetcher.on_disconnected(owner)
        self.tasks.watches.on_disconnected(owner)

    # --- Events of the components -----------------------------------------------------------------

    def on_active(self, mailbox: Mailbox) -> None:
        """A mailbox was created or loaded."""
        for part in self._attached:
            part.on_active(mailbox)
        self.push_dispatcher.on_active(mailbox)
        self.fetcher.postponed.hurry(mailbox.address)
        if mailbox.delayed:
            self.delay_queue.promote_due(mailbox)

    def on_removed(self, mailbox: Mailbox) -> None:
        """A mailbox was removed or has expired."""
        self.fetcher.on_removed(mailbox)
        self.tasks.watches.on_removed(mailbox)
        self.mailboxes.outputs.drop_mailbox(mailbox)
        self.contexts.on_removed(mailbox)
        for part in self._attached:
            part.on_removed(mailbox)

    def on_moved(self, mailbox: Mailbox) -> None:
        """See `PartitionPart.on_moved`."""
        for part in self._attached:
            part.on_moved(mailbox)

    def on_alarm(self, mailbox: Mailbox) -> None:
        """An EXPIRY row of the kind ALARM is due: see `PartitionPart.on_alarm`."""
        for part in self._attached:
            part.on_alarm(mailbox)

    def is_waiting(self, mailbox: Mailbox, task: bytes, msg_id: int) -> bool:
        """Return whether a task has not ended, and this message waits to be processed for it."""
        return self.tasks.has_unprocessed_message(mailbox, task, msg_id)

    def is_needed(self, mailbox: Mailbox, task: bytes, msg_id: int) -> bool:
        """Like `is_waiting`, but also true for the first message of a task that has not ended."""
        return self.tasks.is_needed(mailbox, task, msg_id)

    def before_task_message_deleted(self, mailbox: Mailbox, task: bytes, msg_id: int) -> None:
        """A client deletes a message of this task, in an atomic block."""
        self.tasks.inputs.before_deletion(mailbox, task, msg_id)

    def is_subscribed(self, mailbox: Mailbox, group: str) -> bool:
        """Return whether v1 clients subscribe to the mailbox as members of this queue group."""
        return self.push_dispatcher.has_member(mailbox, group)

    def expire_now(self, backend: StorageBackend) -> bool:
        """Delete some expired data at once. Returns whether there is more."""
        return self.reclaimer.expire_now(backend)

    def on_public_change(self, mailbox: Mailbox, event: str) -> None:
        """A public mailbox was created or has expired."""
        self._owner.on_public_change(mailbox, event)

    def on_messages(self, mailbox: Mailbox, groups: set[str] | None) -> None:
        """A mailbox may have messages for the subscribers in these groups, or for all."""
        try:
            self.push_dispatcher.deliver(mailbox, groups)
        except NotLoaded as missing:
            missing.load(partial(self._on_loaded, mailbox), mailbox.definition.account)

    def _on_loaded(self, mailbox: Mailbox, failure: Mq9Error | None) -> None:
        """Archived messages for subscribers are in memory, or cannot be read now."""
        wait_s = PUSH_RETRY_S if failure is not None else 0.0
        self.timers.at(self.clock.monotonic_s() + wait_s, self.fetcher.wake, mailbox)

    def on_deliveries_loaded(self, mailbox: Mailbox, rows: Iterable[Row]) -> None:
        """The groups of a mailbox were loaded, and have these DELIVERY rows."""
        self.fetcher.leases.restore(mailbox, rows)
        self.tasks.on_loaded(mailbox)

    def on_returned(
        self,
        mailbox: Mailbox,
        group: Group,
        deliveries: list[Delivery],
        release: Release | None = None,
    ) -> None:
        """No worker has these messages any more."""
        self.tasks.on_returned(mailbox, group, deliveries, release)

    def on_resumed(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """The worker of an expired lease has this message again."""
        self.tasks.on_resumed(mailbox, group, delivery)

    def on_processed(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """The group is about to acknowledge these messages."""
        self.tasks.on_processed(mailbox, group, deliveries)

    def on_worker(self, mailbox: Mailbox, group: Group, claim: Claim) -> None:
        """A named worker begins a FETCH, which can give its group the tasks of the mailbox."""
        self.tasks.roles.on_worker(mailbox, group, claim)

    def on_task_reached(
        self,
        mailbox: Mailbox,
        group: Group,
        delivery: Delivery,
        message: StoredMessage,
        lease: Lease,
    ) -> StoredMessage | None:
        """A FETCH has reached a task's message. Lease and return it if the group gets it now."""
        return self.tasks.lease(mailbox, group, delivery, message, lease)

    def is_task_id_held(self, mailbox: Mailbox, idempotency_id: bytes) -> bool:
        """Return whether a task holds this id, so that another one would be a duplicate."""
        return holder_of(mailbox, idempotency_id, self.clock.wall_ms()) is not None

    def on_task_received(self, transfer: Transfer, mailbox: Mailbox, msg_id: int) -> None:
        """A transfer opens a task here, belongs to one, or is the dead letter of one."""
        self.tasks.on_transfer(mailbox, transfer, msg_id)

    def on_task_due(self, mailbox: Mailbox, task: bytes, tier: int, msg_id: int) -> None:
        """The message of a delayed task is due, and staged."""
        self.tasks.on_promoted(mailbox, task, tier, msg_id)

    def on_task_replaced(self, mailbox: Mailbox, task: bytes) -> None:
        """A delayed task gives way to a later message with its debounce key."""
        self.tasks.cancel(mailbox, task, "a later one has the same debounce key", ignore_result)

    def on_note(self, backend: StorageBackend, address: bytes, note: bytes) -> None:
        """A note for a task of this mailbox has arrived, in an atomic block."""
        self.tasks.on_note(backend, address, note)

    def on_hold(
        self, backend: StorageBackend, slot: int | None, link: ObjectLink, change: int
    ) -> None:
        """The hold of a link in this slot changes: `change` is HOLD_BEGINS or HOLD_ENDS."""
        self.transfers.send_hold(backend, slot, link, change)

    def on_overdue(self, mailbox: Mailbox, group: Group, deliveries: list[Delivery]) -> None:
        """These attempts have reached their time limit, and must end."""
        self.ack_processor.on_overdue(mailbox, group, deliveries)

    def on_waiting_letter(self, mailbox: Mailbox, group: Group, delivery: Delivery) -> None:
        """This dead letter must move in a later iteration."""
        self.dead_letters.enqueue(mailbox, group, delivery)

    def on_dead_letter(
        self, mailbox: Mailbox, group: Group, delivery: Delivery, item: Fetched, reason: str
    ) -> None:
        """The group must not get this message again."""
        if mailbox.rules is None or not mailbox.rules.takes_dead_letter(group, delivery, reason):
            self.dead_letters.move(mailbox, group, delivery, item, reason)

    def on_corruption(self, failure: StorageError) -> None:
        """A record cannot be read."""
        self._owner.on_corruption(self._first_slot, failure)

    def has_intact_replica(self) -> bool:
        """Return whether another broker has all data of the shard."""
        return self._owner.has_intact_replica(self._first_slot)

    def count_mailboxes(self) -> int:
        """Return the number of mailboxes of the broker, which has one limit for all partitions."""
        return self._owner.count_mailboxes()

    def on_earlier_timer(self, deadline_s: float) -> None:
        """The earliest timer has changed."""
        self._timer.run_at(deadline_s)

    # --- Closing ----------------------------------------------------------------------------------

    def free_some(self) -> bool:
        """Release some mailboxes, long after `close`, and return whether more remain."""
        self.fetcher.leases.groups_of.clear()
        return self.mailboxes.free_some()

    def close(self) -> None:
        """Stop all timers and deliveries, and reject the requests that wait for messages.

        The caller's commit writes what is staged. In a cluster, the caller also decides whether the
        mailboxes in memory and the live outputs end.
        """
        if self._is_closed:
            return
        self._is_closed = True
        self._timer.close()
        self.mailboxes.close()
        for part in self._attached:
            part.close()
        self.fetcher.close()
        self.fetcher.leases.close()
        self.tasks.watches.close()
        self.tasks.rerouting.close()
        self.push_dispatcher.close()
        self.transfers.close()
        self.contexts.close()
        self.sends.close()
        self.reclaimer.close()
        if self.audit is not None:
            self.audit.close()
        if self.uploader is not None:
            self.uploader.is_closed = True
        self.memory.accounts.save_all()
        self._memory_commit.then(ignore_result)
        self._memory_commit.close()
        self.durable.accounts.close()
        self.memory.accounts.close()
        if self.shard is None:
            self.mailboxes.outputs.drop_shard(None)
            self.memory.store.close()
