"""The broker: the path of every mq9 command, and the stores, partitions and registry behind it.

The broker knows no socket and no event loop. `on_command` receives each message that a client
publishes under `$mq9.AI.`, and processes it in five steps: resolve the subject, check the
permission, locate the partition, run the handler, reply. If another broker leads the partition, the
`Cluster` forwards the request.

**Bursts.** A pipelining client sends many SENDs or ACKs without a pause, and a `Request` object for
each would cost more than the message (docs/design/core.md#bursts). So `on_burst` alternates between
two paths:

- A *batch* step stages or forwards messages from the front of the burst. It stops at the first
  message that needs more, such as an option, a span or an error reply, and returns how many
  messages it took, possibly none.
- The *full path* then gives that one message to `on_command`.

Both paths only ever consume the front of the list, which keeps the messages of each mailbox in
order. A batch step needs no rule for unusual messages, because it can always leave them to the full
path.

This module learns only how many messages a batch took, and not why it stopped. Options end a batch
in `MessageWriter.send_burst`, in `MixedSends.send`, or on the way to another broker.

**Known routes.** A `Route` is a parsed subject. `Broker.routes` caches routes for all clients. With
access control, each client also has `ClientAccess.routes`, which contains only subjects that the
client may use at any time and with any message. A hit in that cache therefore replaces the
permission check for the subject, and batch steps take only such subjects.
"""

import logging
import math
from collections.abc import Callable, Mapping, Sequence
from itertools import groupby, takewhile
from operator import attrgetter
from pathlib import Path
from secrets import token_hex
from typing import ClassVar, Final

import msgspec

from broker_node.access.control import AccessControl
from broker_node.access.guards import Guards
from broker_node.access.model_queue import ModelQueue
from broker_node.access.rules.principal import Author
from broker_node.base import observers
from broker_node.base.counters import Counters
from broker_node.base.holdings import holds
from broker_node.base.intake import Intake
from broker_node.base.loop_hooks import Cancellable, LoopHooks
from broker_node.base.memory import available_bytes
from broker_node.base.scans import ScanQueue
from broker_node.base.subjects import COMMAND_PREFIX, DONE_PREFIX, PUBLIC_LIST
from broker_node.base.timers import TimerBudget
from broker_node.base.tracing import open_tracing
from broker_node.commands.agent_mailboxes import create_missing
from broker_node.commands.audit import Audit
from broker_node.commands.content import count_clean
from broker_node.commands.gate import authorize, remember_sends
from broker_node.commands.handlers import msg_send
from broker_node.commands.names import release_unused_names
from broker_node.commands.rejections import count_same_rejections, is_refusal, reject_together
from broker_node.commands.request import Effect, Permission, Request, RequestBurst, Route, Scope
from broker_node.commands.request_ids import run_once
from broker_node.commands.routing.judge import Judge
from broker_node.commands.routing.scout import RegistryScout
from broker_node.commands.search_order import require_order, unblocked_prefix
from broker_node.commands.table import COMMANDS, Commands, resolve
from broker_node.commands.watches import Watches, announce_changed_agents
from broker_node.commands.windows import acknowledge
from broker_node.dispatch.cluster_interface import Cluster
from broker_node.dispatch.extension import Extension
from broker_node.dispatch.extension_set import ExtensionSet
from broker_node.dispatch.housekeeping import Housekeeping
from broker_node.dispatch.judge_link import BrokerJudgeLink
from broker_node.dispatch.referee_tasks import RefereeTasks
from broker_node.dispatch.standalone import Standalone
from broker_node.mailbox.accounts import open_accounts
from broker_node.mailbox.disk_space import DiskSpace
from broker_node.mailbox.host import ArchivePace, PartitionHost, PartitionOwner
from broker_node.mailbox.reports.lag_reporter import Backlog, LagReporter
from broker_node.mailbox.shared.flows import Flows
from broker_node.mailbox.shared.histories import Histories
from broker_node.mailbox.shared.live_outputs import LiveOutputs
from broker_node.mailbox.shared.waits import WaitLimiter
from broker_node.partitions.history.walk import HistoryHost
from broker_node.partitions.partition import Partition
from broker_node.partitions.partition_part import Parts
from broker_node.pubsub.client import Client
from broker_node.pubsub.fanout import Fanout
from broker_node.pubsub.publisher import Publisher
from broker_node.pubsub.router import CoreRouter
from broker_node.pubsub.sublist import Subscription
from broker_node.registry.liveness import Rights
from broker_node.registry.registry import Registry, RegistryHost
from broker_node.storage.archive import ArchiveReader, ContentCache
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Store
from broker_node.storage.lmdb_store import LmdbStore
from broker_node.storage.memory_store import MemoryBudget, MemoryStore
from broker_node.storage.s3_archive import S3Objects
from broker_node.storage.timekeeper import open_timekeeper
from broker_node.v1.directory import PublicDirectory
from mq9.common.base.clock import Clock
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import (
    HEADERS_BYTES_MAX,
    INTAKE_MESSAGE_BYTES,
    MAILBOX_MEMORY_SHARE,
    RECLAIM_TICK_S,
    SLOTS,
    STAGED_BYTES_MAX,
    UNCOMMITTED_S_MAX,
)
from mq9.common.config.settings import Settings
from mq9.errors import Mq9Error, NotLoaded, error
from mq9.nats.frames import Publish
from mq9.protocol.headers import plain_idempotency_id, without_context

log = logging.getLogger("mq9.broker")

_subject_of: Final = attrgetter("subject")
# subjects whose route is cached
_ROUTES_MAX: Final = internal_bound("dispatch.broker.routes", 65_536)
# Each request tests its scope, and a global is faster to look up than a member of an enum.
_ADDRESS_AND_ID, _BROKER = Scope.ADDRESS_AND_ID, Scope.BROKER
_READ, _COMMITTED, _RECORDED = Effect.READ, Effect.COMMITTED, Effect.RECORDED
_NO_SLOT: Final = -1  # for a burst whose messages belong to different slots


# The subject, the reply subject and the error of a rejected request.
_Rejection = tuple[bytes, bytes, Mq9Error]


def _is_uniform(burst: list[Publish]) -> bool:
    """Return whether all messages of a burst have the same subject.

    The parser gives consecutive messages with equal subjects the same `bytes` object, and creates a
    new one at each change (`read_publications`). So comparing the two ends by identity is enough,
    and saves a pass over the list. Code that rewrites subjects must keep this rule, as
    `Tenant.burst` does.
    """
    return burst[0].subject is burst[-1].subject


def _headers_too_long(header: bytes) -> Mq9Error:
    return error(
        "INVALID_REQUEST",
        reason=f"the headers have {len(header)} bytes, and a command may have {HEADERS_BYTES_MAX}",
    )


def open_store(settings: Settings, memory: MemoryBudget) -> Store:
    """Open the store that the settings name. Raises an Mq9Error if its directory is unusable."""
    return MemoryStore(memory) if settings.storage == "memory" else open_disk_store(settings)


def open_disk_store(settings: Settings) -> LmdbStore:
    """Open the LMDB store in the data directory. Raises an Mq9Error if it is unusable."""
    store = LmdbStore(
        Path(settings.data_dir),
        sync=settings.sync,
        reserve_bytes=settings.disk_reserve,
        crash_marker=True,
    )
    stat = store.stat()
    if stat.reserve_bytes >= stat.disk_total_bytes:
        store.close()
        sizes = (
            f"{stat.disk_total_bytes >> 20} MiB, and {stat.reserve_bytes >> 20} MiB must stay free"
        )
        reason = (
            f"the disk of {settings.data_dir} has {sizes}: use a larger volume, or a smaller "
            "--disk-reserve"
        )
        raise error("INVALID_REQUEST", reason=reason)
    return store


@holds(for_requests="held_bytes")
class Broker:
    """The core of one broker process. Everything runs on the thread of the event loop.

    Build the broker, `start` it, pass it commands, and finally `close` it.

    The argument `store` replaces the store that the settings name; the broker closes it in both
    cases. `make_cluster` receives the broker when the extensions exist, but not yet the judge, the
    audit log or the public directory.
    """

    # This class is only the core. The subclass in installed.py adds extensions and their commands.
    installed: ClassVar[Sequence[type[Extension]]] = ()
    commands: ClassVar[Commands] = COMMANDS

    def __init__(
        self,
        settings: Settings,
        clock: Clock,
        hooks: LoopHooks,
        store: Store | None = None,
        make_cluster: Callable[[Broker], Cluster] = Standalone,
        core: CoreRouter | None = None,
    ) -> None:
        # Services that all parts use.
        self.settings = settings
        self.clock = clock
        self.hooks = hooks
        self.counters = Counters()
        self.scans = ScanQueue(clock, hooks.call_soon)

        # Core NATS (pubsub/), and what the client connections need (clients/).
        self.core = core or CoreRouter()
        self.fanout = self.core.fanout = Fanout(clock, hooks)
        self.publisher = Publisher(self.core)
        self.intake = Intake(clock, hooks, self._load_bytes)
        self.count_clients: Callable[[], int] = lambda: 0  # the server replaces it

        # The state of this class itself.
        self.run_id = token_hex(8)  # differs between brokers, and between the starts of one
        self.is_closed = False
        self.held_bytes = 0  # of the requests whose replies wait for the changes of other requests
        self.routes: dict[bytes, Route] = {}  # by subject: the cache of `route`
        self._last_rejection: _Rejection | None = None  # for `_reject_repeats`
        self._tick_timer: Cancellable | None = None

        self._open_storage(store)

        # Access control, the content policy and tracing.
        self._open_access()
        self.tracing = open_tracing(settings.node_id or settings.server_name)

        # The agent registry, and the accounting that spans all partitions.
        self.accounts = open_accounts(self.access, settings.max_mailboxes)
        self.registry = self._open_registry()
        self.flows = Flows(self.counters)
        self.lag_reporter = LagReporter(self.store, clock, self._partitions)
        self.commit.on_committed = self.lag_reporter.changed.add
        self.disk = DiskSpace(is_worker=settings.reuse_port)
        history_host = HistoryHost(self.disk, self.scans, clock, self._partitions)
        self._housekeeping = Housekeeping(self.store, self.commit, self.accounts, history_host)

        # Each extension gets this broker, and can find the parts of the earlier ones.
        self.parts = Parts()
        self.watches = self.parts.add(Watches(clock, self.scans))
        self.extensions = ExtensionSet(self.parts.add(kind(self)) for kind in self.installed)

        # The cluster opens the partitions. The parts below need the cluster.
        self.cluster: Cluster = make_cluster(self)
        self.agents = self.cluster.agents
        self.judge = Judge(BrokerJudgeLink(self, RefereeTasks(self)))
        self.audit = (
            Audit(clock, self.access.policy, self.cluster.partitions)
            if settings.audit_retention_s
            else None
        )
        self.directory = self._open_directory()
        # Sessions read these two for every subject that begins with `$`.
        self.apis, self.request_prefixes = self.extensions.apis, self.extensions.request_prefixes
        observers.notify(observers.on_opened, self)

    def _open_storage(self, store: Store | None) -> None:
        """Open the store, and create the group commit and the archive on top of it."""
        settings, clock, hooks = self.settings, self.clock, self.hooks
        self.memory = MemoryBudget(
            int((settings.max_memory or available_bytes()) * MAILBOX_MEMORY_SHARE)
        )
        self.store = open_store(settings, self.memory) if store is None else store
        # The timekeeper sets the clock, so nothing may read the clock before this line.
        self.timekeeper = open_timekeeper(self.store, clock, settings)
        self.commit = GroupCommit(
            self.store,
            clock,
            call_soon=hooks.call_soon,
            call_soon_threadsafe=hooks.call_soon_threadsafe,
            mode=settings.commit,
            is_replicated=bool(settings.node_id),
        )
        self.latency = self.commit.latency
        self.objects = (
            S3Objects(settings.archive, clock, hooks.call_soon_threadsafe)
            if settings.archive
            else None
        )
        self.contents = ContentCache(self.objects)
        self.archive = ArchiveReader(self.store, self.contents)

    def _open_access(self) -> None:
        """Load the access document, and create the queues of its content policy."""
        settings, clock, hooks = self.settings, self.clock, self.hooks
        self.access = AccessControl(settings, clock, hooks)
        self.access.remember_logins(self.store, self.commit)
        self.access.guards = Guards(RefereeTasks(self), settings.guard_timeout_s, clock, hooks)
        self.model_queue = ModelQueue(
            hooks.call_soon_threadsafe, self.access.searches.read_in_thread
        )
        self.model_queue.prepare(self.access.checks)
        self.access.watchers.add(lambda: self.model_queue.prepare(self.access.checks))

    def _open_directory(self) -> PublicDirectory:
        """Create the directory of public mailboxes, to which v1 clients subscribe."""
        partition = self.cluster.only_partition
        is_in_cluster = partition is None
        is_new = partition is not None and not partition.mailboxes.durable.sequence
        return PublicDirectory(
            self.cluster.list_public, may_miss_events=is_in_cluster, is_new=is_new
        )

    def _open_registry(self) -> Registry:
        """Create the agent registry, and connect it to access control."""
        access = self.access

        def manages_until_ms(author: Author | None, name: str) -> float:
            """Return until when an author may manage an agent: 0 if not now, inf if for ever."""
            rights = access.access_of_author(author)
            if rights is None:
                return math.inf
            decision = rights.decide(Permission.MANAGE, f"$agents.{name}".encode())
            return decision.valid_until_ms if decision.is_permitted else 0

        host = RegistryHost(
            space=self.accounts,
            signer_of=access.signer_of,
            verify=access.trust.verify_again,
            rights=Rights(lambda: access.policy, manages_until_ms),
            has_users=lambda: access.policy is not None and bool(access.policy.identities),
        )
        registry = Registry(
            self.store,
            self.commit,
            self.clock,
            self.settings,
            self.hooks.call_soon_threadsafe,
            host=host,
        )
        access.trust.on_new_keys = registry.unknown_keys.on_new_keys
        return registry

    @property
    def partition(self) -> Partition:
        """The only partition of a broker outside a cluster."""
        assert self.cluster.only_partition is not None
        return self.cluster.only_partition

    @property
    def is_writable(self) -> bool:
        """False while the disk reserve is in use."""
        return self._housekeeping.is_writable

    @property
    def archive_problem(self) -> str:
        """What an operator must know about the store of --archive; empty if it works."""
        if self.objects is None or not self.objects.problem:
            return self.contents.missing.problem
        return self.contents.missing.problem or (
            "the archive cannot be used: old messages stay on this disk, "
            "and those in the archive cannot be read"
        )

    def _partitions(self) -> list[Partition]:
        """Return the open partitions. Parts that are built before the cluster call this later."""
        return list(self.cluster.partitions())

    def find_partition(self, address: bytes) -> tuple[int, Partition | None]:
        """Return the slot of a mailbox, and its partition if this broker serves it."""
        return self.cluster.find_partition(address)

    def partition_host(self, owner: PartitionOwner) -> PartitionHost:
        """Create the services that all partitions of one owner share."""
        return PartitionHost(
            settings=self.settings,
            clock=self.clock,
            hooks=self.hooks,
            counters=self.counters,
            flows=self.flows,
            active={},
            scans=self.scans,
            timer_budget=TimerBudget(self.clock, self.hooks),
            waits=WaitLimiter(),
            memory=MemoryStore(self.memory),
            accounts=self.accounts,
            disk=self.disk,
            archive=self.archive,
            objects=self.objects,
            archive_pace=ArchivePace(),
            owner=owner,
            access=self.access,
            histories=Histories(self.registry.background, self.hooks),
            outputs=LiveOutputs(self.hooks, self.counters, self.disk.evictions),
            scout=RegistryScout(self),
        )

    # --- The path of a command --------------------------------------------------------------------

    def on_command(
        self,
        client: Client,
        subject: bytes,
        reply_to: bytes,
        header: bytes,
        payload: bytes,
        new_request: Callable[..., Request] = Request,
    ) -> None:
        """Process one command of a client. Never raises: errors are sent to `reply_to`.

        `new_request` lets the caller choose a subclass of `Request`, such as that of a tenant.
        """
        self.counters.commands += 1
        # Shortcut: each message of a window is acknowledged by a bare MSG.DONE. It needs no reply,
        # so `acknowledge` usually handles it without a route or a `Request`.
        is_bare_done = not (reply_to or header) and subject.startswith(DONE_PREFIX)
        if is_bare_done and acknowledge(self.cluster, client, subject, payload):
            return

        # This is `known_routes`, inlined to save a call for each command.
        access = client.access
        known_route = (self.routes if access is None else access.routes).get(subject)
        route = known_route or self.route(subject)
        request = new_request(self, client, route, reply_to, header, payload)
        if len(header) > request.header_bytes_max:
            # A context that a client passes on has grown by its escapes, and is dropped anyway.
            request.header = header = without_context(header)
            if len(header) > request.header_bytes_max:
                request.reply_error(_headers_too_long(header))
                return
        if self.tracing is not None:
            request.span = self.tracing.begin(request)

        rewriter = self.extensions.rewriter
        if access is not None or rewriter is not None:
            try:
                if rewriter is not None:
                    rewriter.normalize(request)
                authorize(request, is_known=known_route is not None)
            except Mq9Error as failure:
                self._refuse(request, failure)
                return
        self.process(request)

    def on_request(
        self, client: Client, route: Route, message: Publish, gate: Callable[[Request], None] | None
    ) -> None:
        """Process a request for the `Api` or the `Sink` of an extension, like `on_command`.

        `gate` raises an Mq9Error if the client may not make the request. It is None for a
        publication whose grants were already checked.
        """
        self.counters.commands += 1
        request = Request(self, client, route, message.reply, message.header, message.payload)
        try:
            if len(message.header) > HEADERS_BYTES_MAX:
                raise _headers_too_long(message.header)
            if gate is not None:
                gate(request)
        except Mq9Error as failure:
            self._refuse(request, failure)
            return
        request.is_authorized = True
        self.process(request)

    def on_burst(
        self, client: Client, burst: list[Publish], end_s: float = math.inf
    ) -> list[Publish]:
        """Process consecutive SENDs, or consecutive ACKs for one mailbox. Never raises.

        Returns the messages that are left when the monotonic clock has reached `end_s`. At least
        one is processed. The caller must pass the rest again before any later input of the client.
        """
        if _is_uniform(burst):
            return self._process_in_order(client, burst, end_s)

        # Only SENDs can have different subjects in one burst.
        is_known = self.known_routes(client).__contains__
        if all(map(is_known, map(_subject_of, burst))):
            return self._process_mixed(client, burst, end_s)
        learned = self._learn_routes(client, burst, end_s)
        return self._process_mixed(client, burst[:learned], end_s) + burst[learned:]

    def _process_mixed(self, client: Client, burst: list[Publish], end_s: float) -> list[Publish]:
        """Process SENDs to several mailboxes. Returns like `on_burst`."""
        # A message of a sampled trace needs a span, and so a `Request`. Mixed batches end there.
        unsampled = len(burst) if self.tracing is None else self.tracing.count_unsampled(burst)
        remaining, from_first_sampled = burst[:unsampled], burst[unsampled:]
        while remaining:
            batched = self._send_mixed(client, remaining)
            remaining = remaining[batched:]
            if remaining:
                # The next subject has ended the batch, so process its messages on their own.
                _, first_group = next(groupby(remaining, _subject_of))
                same_subject = list(first_group)
                left = self._process_in_order(client, same_subject, end_s)
                remaining = left + remaining[len(same_subject) :]
            if remaining and self.clock.monotonic_s() >= end_s:
                return remaining + from_first_sampled
        return self._process_in_order(client, from_first_sampled, end_s)

    def _learn_routes(self, client: Client, burst: list[Publish], end_s: float) -> int:
        """Add the subjects of a burst to `known_routes`, as far as the gate permits them.

        Otherwise, each subject that the client uses for the first time would end a batch.
        Returns the number of messages, at least one, that it has examined until `end_s`.
        """
        is_known = self.known_routes(client).__contains__
        access = client.access
        if access is not None:
            # A full cache is cleared. That must happen first, and not in the middle of this burst.
            known_count = sum(map(is_known, map(_subject_of, burst)))
            access.make_space(len(burst) - known_count)
        for count, subject in enumerate(map(_subject_of, burst), 1):
            if is_known(subject):
                continue
            route = self.route(subject)
            if access is not None and route.command.burst is msg_send.SendBurst:
                remember_sends(access, route)
            if self.clock.monotonic_s() >= end_s:
                return count
        return len(burst)

    def _send_mixed(self, client: Client, burst: list[Publish]) -> int:
        """Store or forward a batch of SENDs to several mailboxes. Returns how many it took."""
        route = self.known_routes(client).get(burst[0].subject)
        if route is None or route.command.burst is not msg_send.SendBurst:
            return 0
        sends = msg_send.MixedSendBurst(self, client, route, _NO_SLOT, self.clock.monotonic_s())
        taken, local, partition = self.cluster.forward_mixed(sends, burst)
        # Count only the forwarded messages. Local ones are counted where they are processed.
        self.counters.commands += taken - len(local)
        if partition is not None:
            staged = self.process_burst(sends, partition, local)
            local = local[staged:]
        if local:
            handled = self._process_first(client, local)
            self._process_in_order(client, local[handled:], math.inf)
        return taken

    def known_routes(self, client: Client) -> Mapping[bytes, Route]:
        """Return the routes of the subjects that the client may use without another check."""
        return self.routes if client.access is None else client.access.routes

    def _process_in_order(
        self, client: Client, burst: list[Publish], end_s: float
    ) -> list[Publish]:
        """Process messages in batches where possible, otherwise singly. Returns like `on_burst`."""
        use_batches = True
        while burst:
            if use_batches and len(burst) > 1:
                batched = self._process_batch(client, burst)
                burst = burst[batched:]
                # A batch ends at the first message that needs the full path. If that happens at
                # once, the rest probably need it too, so stop trying.
                use_batches = batched > 1
            if burst:
                handled = self._process_first(client, burst)
                burst = burst[handled:]
            if burst and self.clock.monotonic_s() >= end_s:
                break
        return burst

    def _process_first(self, client: Client, burst: list[Publish]) -> int:
        """Give the first message the full path. Returns how many messages have been handled.

        That is more than one if the message is rejected, and the next ones have the same problem.
        """
        self._last_rejection = None
        first = burst[0]
        self.on_command(client, first.subject, first.reply, first.header, first.payload)
        return 1 + self._reject_repeats(client, burst)

    def _reject_repeats(self, client: Client, burst: list[Publish]) -> int:
        """Repeat the rejection of the first message for the next ones with the same problem.

        Returns how many more messages were rejected. This shortcut saves the full path for each
        message of a burst that goes to a full or missing mailbox, for example.
        """
        if self._last_rejection is None or self.tracing is not None:
            return 0
        subject, reply_to, failure = self._last_rejection
        first = burst[0]
        if subject != first.subject or reply_to != first.reply:
            return 0  # The rejection belongs to another request.

        route = self.route(first.subject)
        slot, partition = self.cluster.find_partition(route.argument)
        if partition is None:
            return 0
        count = count_same_rejections(partition, client, route, burst, failure)
        if count:
            requests = msg_send.SendBurst(self, client, route, slot, 0.0)
            reject_together(requests, partition, burst[1 : 1 + count], failure)
        self.counters.commands += count
        self.counters.refused += count
        return count

    def _process_batch(self, client: Client, burst: list[Publish]) -> int:
        """Stage or forward the first messages of a burst together. Returns how many it took."""
        access, subject = client.access, burst[0].subject
        route = self.route(subject) if access is None else access.routes.get(subject)
        if route is None or route.command.burst is None:
            return 0
        if self.tracing is not None:
            burst = burst[: self.tracing.count_unsampled(burst)]
            if not burst:
                return 0

        slot, partition = self.cluster.find_partition(route.argument)
        make_burst = route.command.burst if _is_uniform(burst) else msg_send.MixedSendBurst
        requests = make_burst(self, client, route, slot, self.clock.monotonic_s())
        if partition is not None:
            return self.process_burst(requests, partition, burst)

        # Another broker leads the mailbox. Only SENDs are forwarded as a batch, and only as far
        # as their headers need no work on this broker.
        if not isinstance(requests, msg_send.SendBurst):
            return 0
        if access is not None:
            # Any header but an idempotency key can name other mailboxes, which need the gate.
            plain = takewhile(lambda each: plain_idempotency_id(each.header) is not None, burst)
            burst = list(plain)
        elif (rewriter := self.extensions.rewriter) is not None:
            unchanged = takewhile(
                lambda each: not (each.header and rewriter.may_change(each.header)), burst
            )
            burst = list(unchanged)
        if len(burst) <= 1:
            return 0
        forwarded = self.cluster.forward_sends(requests, burst)
        self.counters.commands += forwarded
        return forwarded

    def process_burst(
        self, requests: RequestBurst, partition: Partition, burst: list[Publish]
    ) -> int:
        """Stage the first requests of a burst in a local partition. Returns how many it took.

        The burst comes from a client of this broker, or from another broker.
        """
        try:
            if self.access.searches.lanes:
                burst = unblocked_prefix(self, requests.author, burst)
            if burst and self.access.checks is not None:
                # The batch ends at the first message that the content policy must examine.
                burst = burst[: count_clean(self.access.checks, requests, burst)]
            return requests.process(partition, burst) if burst else 0
        except Mq9Error:
            return 0  # The full path meets the same error, and replies with it.
        except Exception:
            # As in `process`, a bug must not end the connection. The whole burst fails, because
            # some messages may be staged, and the full path would take them for stored ones.
            log.exception("a bug in a burst of requests")
            self.counters.errors += 1
            for request in requests.requests(burst):
                self.on_failure(request, error("INTERNAL"))
            return len(burst)

    def route(self, subject: bytes) -> Route:
        """Return the route of a subject. It is cached, because clients repeat few subjects."""
        route = self.routes.get(subject)
        if route is not None:
            return route

        # Subjects without the command prefix come only from another broker, or from an extension.
        if not subject.startswith(COMMAND_PREFIX):
            route = self.extensions.resolve(subject)
            if route is not None:
                return route

        rewriter = self.extensions.rewriter
        route = resolve(self.commands, subject) if rewriter is None else rewriter.resolve(subject)
        if route.command.scope is _ADDRESS_AND_ID:
            return route  # Most subjects with an id are used once, and would only fill the cache.
        if len(self.routes) >= _ROUTES_MAX:
            self.routes.clear()
        self.routes[subject] = route
        return route

    def process(self, request: Request) -> None:
        """Locate the partition of an authorized request, and run its handler. Never raises.

        The request is new, was forwarded by another broker, or has waited for its slot.
        """
        try:
            if not request.is_authorized:
                raise RuntimeError("a request has not passed the gate")
            if self.access.checks is not None or self.access.searches.lanes:
                require_order(request)
            command = request.command
            effect = command.effect
            if command.scope is not _BROKER:
                request.is_read = False  # It may have run before, and may now be forwarded.
                if request.execution is not None:
                    request.end_execution()
                partition = self.cluster.only_partition or self.cluster.locate(request)
                if partition is None:
                    return  # The cluster forwards the request, or keeps it until there is a leader.
                request.partition = partition
                request.is_read = effect is not _COMMITTED
            handler = run_once if effect is _RECORDED else command.handler
            if self.audit is None:
                handler(request)
            else:
                self._run_audited(request, handler)
            if effect is not _READ:
                request.is_read = False  # A later reply follows the commit of its change.
        except Mq9Error as failure:
            self.on_failure(request, failure)
        except Exception:  # a bug in one command must end neither its connection nor the event loop
            # The log omits the subject, because the address in it is a secret.
            log.exception("a bug in the handler of a command")
            self.counters.errors += 1
            self.on_failure(request, error("INTERNAL"))

    def _run_audited(self, request: Request, handler: Callable[[Request], None]) -> None:
        """Run the handler, so that its changes and its audit event are in the same commit."""
        request.event = request.event or request.new_event()
        audit_log = None if request.command.scope is Scope.BROKER else request.partition.audit
        if audit_log is None:
            handler(request)
        else:
            audit_log.run(request, handler, request)

    def on_failure(self, request: Request, failure: Mq9Error) -> None:
        """Handle the error of a request: remove its cause and retry, or else reject it.

        Three errors need not reach the client:

        - `NotLoaded`: the request needs archived messages, or a verdict on its text. It runs again
          when they are there.
        - MAILBOX_NOT_FOUND for the mailbox of an agent, which `create_missing` creates.
        - An error because the slot has moved. The request follows it: see `_reject`.
        """
        request.is_read = False
        request.end_execution()
        if isinstance(failure, NotLoaded):
            size = request.size + INTAKE_MESSAGE_BYTES if failure.is_moving else 0
            self.held_bytes += size

            def on_loaded(load_failure: Mq9Error | None) -> None:
                self.held_bytes -= size
                if load_failure is not None:
                    self._reject(request, load_failure)
                elif request.client.presence.is_connected or not request.is_long_poll:
                    self.process(request)

            request.note_guard_wait()
            failure.load(on_loaded, request.account.name)
            return

        if failure.code == "MAILBOX_NOT_FOUND" and request.command.reject is None:

            def on_not_created(create_failure: Mq9Error | None) -> None:
                self._reject(request, create_failure or failure)

            if create_missing(request, self.process, on_not_created):
                return
        self._reject(request, failure)

    def _reject(self, request: Request, failure: Mq9Error) -> None:
        """Reply with the error, unless the request follows its slot to another broker."""
        final = self.cluster.final_error(request, failure)
        if final is not None:
            self._refuse(request, final)
        else:
            self.counters.refused += 1
            request.event = None  # The broker that processes the request audits it.

    def _refuse(self, request: Request, failure: Mq9Error) -> None:
        """Reply with a final error, and remember it for `_reject_repeats`."""
        self.counters.refused += 1
        # The traceback is dropped, because its frames would keep the client in memory.
        self._last_rejection = request.subject, request.reply_to, failure.with_traceback(None)
        if is_refusal(failure) and hasattr(request, "partition"):
            request.after_read(0, request.reply_error, failure)
        else:
            request.reply_error(failure)

    # --- Clients ----------------------------------------------------------------------------------

    def subscribe(self, client: Client, sub: Subscription) -> None:
        """Begin a subscription under `$mq9.AI.`: to a mailbox, or to the public directory."""
        if self.audit is not None:
            self.audit.add_subscription(client, sub.subject)
        if sub.subject == PUBLIC_LIST:
            self.directory.subscribe(client, sub)
        else:
            self.cluster.subscribe(client, sub)

    def unsubscribe(self, client: Client, sub: Subscription) -> None:
        """End a subscription that `subscribe` has begun."""
        if sub.subject == PUBLIC_LIST:
            self.directory.unsubscribe(sub)
        else:
            self.cluster.unsubscribe(sub)

    def end_waits(self, client: Client) -> None:
        """Reject the long polls of a client that the broker sends away, so that it retries them."""
        self.watches.end_waits(client.id)
        self.cluster.end_waits(client)

    def client_closed(self, client: Client) -> None:
        """Release everything that a closed connection holds: waits, scans, leases and agents."""
        client.presence.close()
        self.scans.drop(client.id)
        self.watches.drop(client.id)
        self.cluster.client_closed(client)
        for extension in self.extensions:
            extension.on_client_closed(client)

    def client_writable(self, client: Client) -> None:
        """Push more messages to a client whose socket has accepted queued bytes."""
        self.cluster.client_writable(client)
        self.directory.client_writable(client)
        for on_writable in self.extensions.on_writable:
            on_writable(client)

    def has_unflushed_messages(self, client: Client) -> bool:
        """Return whether pushed messages still wait for the socket of a client.

        If the connection closes now, other clients get these messages.
        """
        return self.cluster.has_unflushed_messages(client)

    def is_overloaded(self) -> bool:
        """Return whether so much waits for the disk or other brokers that no client is read."""
        return self._load_bytes() == math.inf

    def _load_bytes(self) -> float:
        """Return the size of the work in progress, or infinity if the intake must stop."""
        waiting = self.held_bytes
        for waiting_bytes in self.extensions.waiting_bytes:
            waiting += waiting_bytes()
        cluster = self.cluster
        if cluster.staged_bytes + waiting > STAGED_BYTES_MAX:
            return math.inf
        return cluster.load_bytes + waiting + self.access.searches.load_bytes

    # --- Start, periodic work and shutdown --------------------------------------------------------

    def start(self) -> None:
        """Load the agents, and start the extensions and the periodic work.

        In a cluster, the agents are loaded with each slot instead.
        """
        if self.cluster.only_partition is not None:
            self.registry.start()
        for extension in self.extensions:
            extension.start()
        self._tick()

    def _tick(self) -> None:
        """Do the work that no request causes, a few times a second."""
        self._tick_timer = self.hooks.call_later(RECLAIM_TICK_S, self._tick)
        self._housekeeping.tick()
        self.contents.check_missing(self.store, self.clock.monotonic_s())
        # In a cluster, the node reports the lag, because it knows which slots it serves.
        if self.cluster.only_partition is not None:
            self.lag_reporter.step(range(SLOTS))
        self.registry.tick()
        release_unused_names(self)
        announce_changed_agents(self)
        self.watches.tick()
        self.directory.tick()
        if self.audit is not None:
            self.audit.tick()

    def report(self) -> Backlog:
        """Return the backlog and the totals of this broker, for other brokers and the console."""
        counters = self.counters
        return msgspec.structs.replace(
            self.lag_reporter.report(),
            sent=counters.sends,
            delivered=counters.fetched_messages,
            acknowledged=sum(counters.ack_seconds.counts),
            mailboxes=sum(partition.mailboxes.count() for partition in self.cluster.partitions()),
            clients=self.count_clients(),
        )

    def health(self) -> str:
        """Return why the broker cannot store anything until an operator acts; empty if it can.

        A full disk is no such reason: clients get an error for it, and it ends when space is freed.
        """
        if (stuck_s := self.commit.stuck_s()) > UNCOMMITTED_S_MAX:
            return f"the disk hangs: a commit has taken {stuck_s:.0f} s"
        failures = (partition.mailboxes.storage_failure for partition in self.cluster.partitions())
        return next(filter(None, failures), "")

    def close(self) -> None:
        """Commit what is staged, reply to the waiting requests, and release the data directory."""
        if self.is_closed:
            return
        self.is_closed = True
        if self._tick_timer is not None:
            self._tick_timer.cancel()
        self.latency.close()
        self._housekeeping.close()
        self.watches.close()
        self.judge.close()
        self.access.searches.close()
        self.access.guards.close()
        for extension in self.extensions:
            extension.close()
        self.access.close()
        self.model_queue.close()
        self.registry.close()
        if self.audit is not None:
            self.audit.report_omitted()
        if self.objects is not None:
            self.objects.close()
        self.contents.close()
        self.cluster.close()
        self.commit.close()
        self.store.close()
        if self.tracing is not None:
            self.tracing.close()
        observers.notify(observers.on_closed, self)
