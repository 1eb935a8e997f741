"""The Raft thread of a meta node, and its interface to the other threads.

One event loop runs Raft (raft.py), its connections (transport.py) and its disk. Other threads
propose commands and request barriers, and get futures for the results.

**Barriers.** A node that believes it leads may have been replaced. A barrier proves that this node
still led after a request arrived, and that it has applied every command proposed before then.
Linearizable reads and lease renewals wait for one. Only one barrier is in flight at a time. A
request never joins that one, which began too early; all waiting requests share the next.

A barrier takes one of two forms:

- A log entry without content. Its commit proves the leadership, and it follows all earlier
  commands in the log.
- A round of heartbeats (rounds.py), which proves the leadership without a disk write. A round is
  enough only while the log still ends with the previous barrier entry of this term, and no command
  has been proposed since. Otherwise it could overtake a command: a lease would then be renewed
  just before the fence of that broker commits.

**Waiting reports.** Brokers constantly report marks and consumer offsets, which no client waits
for. A report with `can_wait` stays in memory for a few seconds, so that many share one write. It is
logged before any other command, so the log keeps the order of arrival, and it is answered only
after its commit.

**Failures.** If the disk or Raft fails, the memory may be ahead of the disk. The node then answers
neither peers nor callers, and reports the failure. A restart continues with the data on disk.
"""

import asyncio
import logging
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future, InvalidStateError
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple, Protocol

import anyio
from pysyncobj.config import FAIL_REASON

from meta_service.api.floor import REMEDY
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.contracts import RaftBroken, Tuning
from meta_service.disk import Disk
from meta_service.frames import Message
from meta_service.histories import first_difference, samples_of
from meta_service.member_commands import MemberCommand, plan_roster
from meta_service.members import describe, is_majority
from meta_service.members_file import write_members
from meta_service.raft import RaftNode
from meta_service.roster import Roster
from meta_service.settings import Member
from meta_service.state import State, StateUpdate
from meta_service.succession import Successors
from meta_service.transport import Address, Identity, NodeInfo, Transport
from meta_service.waiting import waiting_text
from mq9 import __version__
from mq9.common.config import limits
from mq9.common.config.features import FEATURE_LEVEL, FLOOR, FLOOR_RELEASE
from mq9.common.net.address_book import AddressBook
from mq9.errors import Mq9Error, error

log = logging.getLogger(__name__)

TICK_S: Final = 0.02  # between iterations of a node that does not know when its next step is due
START_TIMEOUT_S: Final = 60.0


class NotLeader(Exception):
    """Another node leads, or none. `leader` is its name, if it is known."""

    def __init__(self, leader: str) -> None:
        super().__init__(f"this node does not lead; the leader is {leader or 'unknown'}")
        self.leader = leader


class OutcomeUnknown(Exception):
    """The node lost its leadership before it knew whether the command would commit.

    The caller should retry with the same request id, which applies the command at most once.
    """


@dataclass(frozen=True, slots=True)
class ClusterDefaults:
    """The configuration of a new cluster."""

    slots: int = limits.SLOTS
    replication_factor: int = 3
    min_in_sync: int = 2
    # The value of --rebuild-after-s, which also applies to an existing cluster. None: not set.
    fixed_rebuild_after_s: int | None = None


@dataclass(frozen=True, slots=True)
class EngineOptions:
    """The settings of an engine.

    `peers` are the other nodes by name. `barrier_s` is the time between two regular barriers.
    """

    identity: Identity
    peers: Mapping[str, Address]
    directory: Path
    host: str = "127.0.0.1"
    port: int = 0
    tuning: Tuning = field(default_factory=Tuning)
    barrier_s: float = 0.2
    disk_reserve_bytes: int = 0
    sync: bool = True  # False only in tests that show what is lost without fsync
    defaults: ClusterDefaults = field(default_factory=ClusterDefaults)
    members: Mapping[str, Member] = field(default_factory=dict)  # those in --members
    joins: bool = False


class EngineEvents(Protocol):
    """The engine calls these methods on the Raft thread. They must return at once."""

    def on_change(self, change: StateUpdate) -> None:
        """A command has changed the state.

        The first call has the whole state, and comes from the constructor of the engine.
        """

    def on_role_changed(self, is_leader: bool) -> None:
        """This node has become the leader, or no longer is."""

    def on_barrier(self, rev: int, proposed_s: float) -> None:
        """A barrier has succeeded at this revision. It began at this monotonic time."""

    def on_failure(self) -> None:
        """This node cannot go on; `failure` has the reason."""


class _BarrierRequest(NamedTuple):
    """A caller that waits for a barrier."""

    future: Future[int]  # receives the revision of the barrier
    reads_disk: bool  # the rows on disk must be as new as the barrier


class Engine:
    """One meta node without its API. It also receives the TransportEvents, on the Raft thread."""

    def __init__(self, options: EngineOptions, events: EngineEvents) -> None:
        self.options = options
        self._events = events
        self.failure: BaseException | None = None
        self.proposals = 0  # since the start
        self._run_id = 1 + secrets.randbits(63)  # see meta_service/api/versions.py
        # The feature level that each peer has announced.
        self._peer_levels = dict.fromkeys(options.peers, 0)
        ballast_bytes = min(options.disk_reserve_bytes // 4, limits.BALLAST_BYTES)
        self.disk = Disk(options.directory, sync=options.sync, ballast_bytes=ballast_bytes)
        try:
            self.state = State(self.disk, events.on_change)
            book = AddressBook(options.directory)
            self.transport = Transport(options.identity, options.peers, self, book)
            self.raft = RaftNode(
                options.identity.node,
                list(options.peers),
                self.disk,
                self.state,
                self.transport,
                options.tuning,
            )
        except BaseException:  # the directory must not stay locked, whatever the reason is
            self.disk.close()
            raise
        if options.joins:
            self.raft.admission.may_found = False

        # The addresses of the peers, and of this node if it is known. Any thread may read them.
        self.addresses: Mapping[str, Member] = options.members
        self._addresses_revision = -1  # of the members, when the addresses were last updated
        self._update_addresses()
        self._empty_peers: set[str] = set()  # the peers without data that a sole node could add
        self._peers_with_another_history: set[str] = set()
        self._peers_below_floor: set[str] = set()
        self._is_listening_alone = False
        self._successors = Successors(self.raft.members)

        self._loop: asyncio.AbstractEventLoop  # set when the thread starts
        self._thread = threading.Thread(target=self._run, name="raft", daemon=True)
        self._port: Future[int] = Future()
        # The futures without a result. The thread fails all of them when it ends.
        self._pending: set[Future[Any]] = {self._port}
        self._stop_requested = asyncio.Event()
        self._is_iteration_scheduled = False
        # Starts the next iteration, unless a message or a proposal comes first.
        self._timer: asyncio.TimerHandle | None = None
        self._is_closed = False
        self._was_leader = False
        self._is_bootstrapping = False

        # A barrier request passes through these three lists in order.
        self._waiting_requests: list[_BarrierRequest] = []
        self._requests_in_flight: list[_BarrierRequest] | None = None  # None: no barrier in flight
        self._proven_requests: list[tuple[_BarrierRequest, int]] = []  # each with its revision
        self._barrier_due_s = 0.0
        # From this time on, a barrier must be an entry and not a round. 0 means at once.
        self._entry_due_s = 0.0
        self._barrier_rev = 0  # the index of the latest committed barrier entry
        self._round_began_s: float | None = None  # set while the barrier in flight is a round
        self._waiting_reports: list[tuple[bytes, Future[pb.CommandResult]]] = []

    # --- Any thread -------------------------------------------------------------------------------

    def start(self) -> int:
        """Start the thread, and return the port once it listens. Raises OSError or Mq9Error."""
        self._thread.start()
        return self._port.result(START_TIMEOUT_S)

    def stop(self) -> None:
        """Hand the leadership over, end the thread if it was started, and release the directory."""
        if self._thread.is_alive():
            with suppress(RuntimeError):  # the loop is closed: the thread has ended by itself
                self._loop.call_soon_threadsafe(self._stop_requested.set)
            self._thread.join()
        self.disk.close()

    def propose(self, command: pb.MetaCommand) -> Future[pb.CommandResult]:
        """Have a command committed and applied.

        The future may fail with NotLeader, OutcomeUnknown or Mq9Error. Without a majority it gets
        no result until this node stops, so the caller needs a timeout.
        """
        if command.HasField("register"):
            # The cluster must not reach a level that one of its meta nodes lacks.
            command.register.feature_level = min(command.register.feature_level, self.feature_level)
        command.version = _version_of(command)
        command.run = self._run_id
        self.proposals += 1
        body = command.SerializeToString()
        if len(body) > limits.META_COMMAND_BYTES_MAX:
            reason = (
                f"the command has {len(body)} bytes; at most {limits.META_COMMAND_BYTES_MAX} are "
                "allowed"
            )
            return _refused(error("INVALID_REQUEST", reason=reason))
        if command.HasField("offsets") and self._is_in_disk_reserve():
            # Only offsets grow with what clients do. Without the other commands, no broker could
            # register or lead, and so no client could delete what fills the disk.
            return _refused(error("STORAGE_FULL"))
        is_quiet = self._is_quiet(command)
        if is_quiet and (command.positions.can_wait or command.offsets.can_wait):
            return self._submit(partial(self._postpone_report, body))
        return self._submit(partial(self._propose, body, is_quiet))

    def _is_in_disk_reserve(self) -> bool:
        reserve_bytes = self.options.disk_reserve_bytes
        return reserve_bytes > 0 and self.disk.free_bytes() < reserve_bytes

    def _is_quiet(self, command: pb.MetaCommand) -> bool:
        """Whether the command changes nothing that watchers receive, so that none waits for it.

        That holds for offsets and marks. But the position of a leaderless slot can end an election.
        """
        if command.HasField("positions"):
            slots = self.state.view.slots
            return all(
                each.slot in slots and slots[each.slot].primary for each in command.positions.slots
            )
        return command.HasField("offsets")

    def barrier(self, *, disk: bool = False, soon: bool = True) -> Future[int]:
        """Return a future for the revision of a barrier that begins after this call.

        With `disk`, the rows on disk are then as new as the barrier. Without `soon`, the request
        waits for the next regular barrier instead of starting one.
        """
        return self._submit(partial(self._request_barrier, disk, soon))

    def change_members(self, command: MemberCommand, own: Member) -> Future[meta.MembersReply]:
        """Order a change unless it is ordered already, and report how far it is.

        `own` is where this node listens. The order is durable after the next barrier.
        """
        return self._submit(partial(self._change_members, command, own))

    def resign(self) -> None:
        """Ask a peer to take the leadership over. Nothing happens unless one has the whole log."""

        def hand_over(future: Future[None]) -> None:
            self._call_raft(self.raft.hand_over)
            _succeed(future, None)

        self._submit(hand_over)

    @property
    def feature_level(self) -> int:
        """The feature level that all meta nodes support, as far as this node knows.

        A peer that has not connected yet has the level of the cluster, which all meta nodes have
        announced. Below FLOOR it does not count, and neither does a rejected one: such a cluster
        is upgraded by a full stop, which a dead node must not block.
        """
        recorded, announced = self.state.view.config.feature_level, [*self._peer_levels.values()]
        if recorded < FLOOR:
            announced = [level for level in announced if level >= FLOOR]
        return max(recorded, min([FEATURE_LEVEL, *announced]))

    def status(self) -> meta.StatusReply:
        """Return the status of this node. Any thread may call this: it reads only single values."""
        raft = self.raft
        has_current_roster = raft.members.roster is not None and raft.is_leader_alive
        return meta.StatusReply(
            node=self.options.identity.node,
            leader=raft.live_leader,
            role=raft.role,
            term=raft.term,
            commit_index=raft.raftCommitIndex,
            applied_index=self.state.applied,
            first_index=raft.journal.first_index,
            last_index=raft.journal.last_index,
            connected=raft.connected,
            cluster_id=self.state.view.config.cluster_id,
            fsyncs=self.disk.commits,
            feature_level=FEATURE_LEVEL,
            peer_levels=self._peer_levels,
            release=__version__,
            waits_for=waiting_text(raft, self.addresses),
            roster=self.api_addresses if has_current_roster else {},
        )

    @property
    def api_addresses(self) -> dict[str, str]:
        """The API address of each node whose address is known."""
        return {name: each.api_address for name, each in self.addresses.items()}

    def _submit(self, request: Callable[[Future[Any]], None]) -> Future[Any]:
        """Run a request on the Raft thread if this node leads, and return its future.

        The future always gets a result. It enters `_pending` before it is submitted, so either the
        loop is already closed and this method fails it, or the thread does so when it ends.
        """
        future: Future[Any] = Future()
        self._pending.add(future)
        future.add_done_callback(self._pending.discard)

        def run() -> None:
            if self._stop_requested.is_set():
                _fail(future, self._stopped_error())
            elif not self.raft.is_leader:
                _fail(future, NotLeader(self.raft.live_leader))
            else:
                request(future)

        try:
            self._loop.call_soon_threadsafe(run)
        except RuntimeError:  # the loop is closed, because this node has stopped
            _fail(future, self._stopped_error())
        return future

    def _stopped_error(self) -> Mq9Error:
        return error(
            "UNAVAILABLE", reason=f"this meta node has stopped: {self.failure or 'by request'}"
        )

    # --- The thread -------------------------------------------------------------------------------

    def _run(self) -> None:
        try:
            with asyncio.Runner() as runner:
                self._loop = runner.get_loop()
                runner.run(self._main())
        finally:
            # The loop did not process these requests, or their iteration failed.
            for future in list(self._pending):
                _fail(future, self._stopped_error())

    async def _main(self) -> None:
        try:
            async with anyio.create_task_group() as tasks:
                try:
                    port = await tasks.start(
                        self.transport.run, self.options.host, self.options.port
                    )
                except OSError as failure:
                    self._port.set_exception(failure)
                    return
                await self._listen_alone()
                if self.failure is not None:
                    self._port.set_exception(self.failure)
                    tasks.cancel_scope.cancel()
                    return
                self._port.set_result(port)
                self._iterate()
                await self._stop_requested.wait()
                if self.raft.is_leader and self.raft.members.peers and self.failure is None:
                    await self._hand_over()
                tasks.cancel_scope.cancel()
        finally:
            self._is_closed = True
            self.raft.fail_pending()
            self.raft.close()
            self.disk.close()

    async def _listen_alone(self) -> None:
        """Before a node first leads alone, let an existing cluster claim it (`on_stranger`).

        Without stored members, only the other nodes can know that its --members is missing.
        """
        may_be_expected = self.options.port != 0  # no node can know a port that is chosen now
        is_new_and_alone = not (self.options.peers or self.raft.members.stored)
        if self.options.joins or not is_new_and_alone or not may_be_expected:
            return
        self._is_listening_alone = True
        with anyio.move_on_after(limits.META_LISTEN_ALONE_S):
            await self._stop_requested.wait()
        self._is_listening_alone = False

    async def _hand_over(self) -> None:
        """Tell a peer to lead, so that the cluster need not wait for an election timeout."""
        self.raft.hand_over()
        with anyio.move_on_after(self.options.tuning.election_min_s):
            while self.raft.is_leader:
                self._iterate()
                await anyio.sleep(0.005)

    def _schedule_iteration(self) -> None:
        """Iterate after the callbacks that are ready, so that their messages share an fsync."""
        if not self._is_iteration_scheduled:
            self._is_iteration_scheduled = True
            self._loop.call_soon(self._iterate)

    def _iterate(self) -> None:
        """Let Raft do the work that is due, and give the callers their results."""
        self._is_iteration_scheduled = False
        if self.failure is not None or self._is_closed:
            return  # after a failure, the memory may be ahead of the disk
        try:
            self.disk.check_file()  # also while nothing is written
            self._check_role()  # a message may have ended the term in which a round began
            self._send_barrier_if_due()
            has_more = self.raft.tick()
            self._update_addresses()
            self._check_round()
            self._complete_barriers()
        except Exception as failure:  # noqa: BLE001  # Raft cannot continue after half a step
            self._fail(failure)
            return
        self._check_role()
        if has_more:
            self._schedule_iteration()
        else:
            self._set_timer()

    def _set_timer(self) -> None:
        """Sleep until the next heartbeat, barrier or election, so an idle node uses little CPU."""
        wait_s = self.raft.rest_s()
        if wait_s is None:
            wait_s = TICK_S
        if self.raft.is_leader and self._requests_in_flight is None:
            wait_s = min(wait_s, self._barrier_due_s - time.monotonic())
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(wait_s, self._iterate)

    def _fail(self, failure: BaseException) -> None:
        """Stop this node. Only the first failure is reported."""
        if self.failure is not None:
            return
        self.failure = failure
        is_expected = isinstance(failure, Mq9Error | RaftBroken)
        log.critical("this meta node stops: %s", failure, exc_info=None if is_expected else failure)
        self._stop_requested.set()
        self._events.on_failure()

    def _check_role(self) -> None:
        """Notice that this node has gained or lost the leadership."""
        is_leader = self.raft.is_leader
        if is_leader == self._was_leader:
            return
        self._was_leader = is_leader
        self._successors = Successors(self.raft.members)
        self._is_bootstrapping = False
        # A new leader knows what is committed only after it has committed an entry of its own.
        self._entry_due_s = 0.0
        self._events.on_role_changed(is_leader)
        if not is_leader:
            self._reject_unlogged_requests()

    def _reject_unlogged_requests(self) -> None:
        """Fail the requests that Raft does not know of. Raft fails its own proposals."""
        requests, self._waiting_requests = self._waiting_requests, []
        for request in requests:
            _fail(request.future, NotLeader(self.raft.live_leader))
        reports, self._waiting_reports = self._waiting_reports, []
        for _, future in reports:
            _fail(future, NotLeader(self.raft.live_leader))
        began_s, self._round_began_s = self._round_began_s, None
        if began_s is not None:
            self._on_barrier(began_s, None, FAIL_REASON.NOT_LEADER)

    # --- TransportEvents --------------------------------------------------------------------------

    @property
    def _founding_id(self) -> bytes:
        """The id by which the meta nodes recognize each other: the first one that the cluster had.

        A rebuild changes the cluster id. A node that lacks that entry must still be accepted.
        """
        config = self.state.view.config
        return config.founding_id or config.cluster_id

    def node_info(self) -> NodeInfo:
        raft = self.raft
        return NodeInfo(
            is_blank=raft.admission.is_blank,
            cluster_id=self._founding_id,
            feature_level=FEATURE_LEVEL,
            progress=raft.progress,
            members=raft.members.configured,
            samples=samples_of(raft.journal, raft.progress.committed),
            introduction=self._introduction(),
        )

    def _introduction(self) -> Roster | None:
        address = self.addresses.get(self.options.identity.node)
        return None if address is None else self.raft.members.introduction(address)

    def on_introduction(self, info: NodeInfo) -> None:
        is_of_this_cluster = bool(info.cluster_id) and info.cluster_id == self._founding_id
        has_no_cluster = not self._founding_id and self.raft.admission.is_pending
        if self.raft.is_leader:
            # A cluster without brokers is what a member founds that has lost its disk.
            if is_of_this_cluster or not self.state.view.brokers:
                self._call_raft(self._stop_if_succeeded, info.introduction)
            return
        may_follow = is_of_this_cluster or (has_no_cluster and not self._is_listening_alone)
        if may_follow and not info.is_notice:
            self._call_raft(self.raft.on_introduction, info.introduction)

    def _stop_if_succeeded(self, introduction: Roster) -> None:
        """Raise RaftBroken if other nodes prove that they are the service."""
        if not self._successors.is_proven_by(introduction):
            return
        # With these members, `check_members` refuses the next start with the same flags.
        write_members(self.options.directory, (self.raft.members.voters, introduction.wanted))
        raise RaftBroken(
            f"the members are {describe(introduction.wanted)}, but this node has led without them, "
            "with an old or empty directory. If it is a member, start it with an empty directory "
            "and --join. A separate cluster needs an empty directory and another --cluster"
        )

    def on_hello(self, peer: str, info: NodeInfo) -> str:
        if self._founding_id and info.cluster_id and self._founding_id != info.cluster_id:
            return f"{peer} has the data of another cluster"
        if reason := self._compare_release(peer, info.feature_level):
            return reason
        if reason := self._compare_history(peer, info):
            return reason
        self._peer_levels[peer] = info.feature_level
        self.raft.accepts_token[peer] = not info.has_another_token
        self.raft.members.on_hello(peer, info.members)
        self._call_raft(self.raft.on_hello, peer, info.is_blank, info.progress)
        if self.raft.members.was_alone:
            self._grow_if_all_are_empty(peer, info)
        return ""

    def _compare_release(self, peer: str, level: int) -> str:
        """Return a reason to reject a peer whose release is too old, or an empty string.

        If no majority is left without such peers, this node is the first step of a rolling upgrade
        that cannot succeed. It stops before it has voted or stored an entry, and they go on.
        """
        recorded = self.state.view.config.feature_level
        if recorded >= FLOOR and level < recorded:
            return f"{peer} runs an older release than the cluster"
        older = self._peers_below_floor
        if level >= FLOOR:
            older.discard(peer)
            return ""
        older.add(peer)
        self._peer_levels[peer] = level  # for the status
        members = self.raft.members.configured
        if not is_majority(members - older, members):
            names = describe(frozenset(older))
            self._fail(RaftBroken(f"{names} run a release before {FLOOR_RELEASE}. {REMEDY}"))
        return f"{peer} runs a release before {FLOOR_RELEASE}. {REMEDY}"

    def _compare_history(self, peer: str, info: NodeInfo) -> str:
        """Return a reason to reject a peer that has committed other entries, or an empty string.

        Two nodes cannot tell which of them is right. So a node stops only if it differs from a
        majority of the members, which can go on without it.
        """
        raft = self.raft
        index = first_difference(
            raft.journal, raft.progress.committed, info.progress.committed, info.samples
        )
        others = self._peers_with_another_history
        if index is None:
            others.discard(peer)
            return ""
        others.add(peer)
        if is_majority(others, raft.members.configured):
            self._fail(
                RaftBroken(
                    f"{describe(frozenset(others))} have committed another entry {index} than this "
                    "node: it has run with other --members, or they have lost entries. Keep its "
                    "directory, and start it with an empty one"
                )
            )
        return f"{peer} has committed another entry {index} than this node"

    def on_stranger(self, sender: str, info: NodeInfo) -> None:
        if not self._is_listening_alone or not info.cluster_id:
            return
        cluster = describe(info.members) or "an older release"
        reason = (
            f"this node was started with {describe(self.raft.members.configured)} alone, but "
            f"{sender} expects a member of its cluster ({cluster}) at this address. Set --members "
            f"as on {sender}, or --join. For a separate cluster, choose another --raft-port"
        )
        self._fail(error("INVALID_REQUEST", reason=reason))

    def on_connected(self, peer: str) -> None:
        self._call_raft(self.raft.on_connected, peer)

    def on_disconnected(self, peer: str) -> None:
        self._call_raft(self.raft.on_disconnected, peer)

    def on_message(self, peer: str, message: Message) -> None:
        self._call_raft(self.raft.on_message, peer, message)

    def _call_raft(self, function: Callable[..., None], *arguments: object) -> None:
        """Pass an event to Raft, and schedule the iteration that sends the replies."""
        if self.failure is not None:
            return
        try:
            function(*arguments)
            self._update_addresses()
        except Exception as failure:  # noqa: BLE001  # Raft cannot continue after half a step
            self._fail(failure)
        else:
            self._schedule_iteration()

    # --- Members ----------------------------------------------------------------------------------

    def _update_addresses(self) -> None:
        """Let the transport follow the roster and the introductions."""
        members, options = self.raft.members, self.options
        if self._addresses_revision == members.revision:
            return
        self._addresses_revision = members.revision
        roster = members.roster
        known = options.members if roster is None else roster.resolve(options.members)
        self.addresses = {**known, **members.introduced.addresses}
        dialled = {name: (each.host, each.raft_port) for name, each in self.addresses.items()}
        peers = {name: dialled.get(name) or options.peers[name] for name in members.peers}
        self.transport.set_peers(peers)
        former = roster.former if roster is not None else ()
        self.transport.removed = [(name, (each.host, each.raft_port)) for name, each in former]
        self._peer_levels = {name: self._peer_levels.get(name, 0) for name in peers}

    def _grow_if_all_are_empty(self, peer: str, info: NodeInfo) -> None:
        """A sole node has got more --members. If none of them has data, it can add them."""
        members = self.raft.members
        if info.is_blank and not members.disagrees(peer):
            self._empty_peers.add(peer)
        else:
            self._empty_peers.discard(peer)
        if self._empty_peers == members.peers:
            roster = Roster(self.raft.log_end, members.configured, dict(self.addresses))
            self._call_raft(self.raft.grow, roster)

    def _change_members(
        self, command: MemberCommand, own: Member, future: Future[meta.MembersReply]
    ) -> None:
        raft, members = self.raft, self.raft.members
        addresses = {members.node: own, **self.addresses}
        try:
            roster = plan_roster(command, members, addresses, raft.running_nodes(), raft.log_end)
            if roster is not None:
                self._check_secret()
        except Mq9Error as refusal:
            _fail(future, refusal)
            return
        if roster is not None:
            log.info("a command asks for the members %s", describe(roster.wanted))
            self._call_raft(raft.order_members, roster)
        wanted = members.lists[-1] if members.roster is None else members.roster.wanted
        addresses |= self.addresses
        reply = meta.MembersReply(
            members=sorted(wanted),
            api_addresses=[addresses[name].api_address for name in sorted(wanted & set(addresses))],
            is_complete=members.lists == (wanted,) and raft.running_nodes() >= command.awaited,
            waits_for=waiting_text(raft, addresses),
        )
        _succeed(future, reply)

    def _check_secret(self) -> None:
        """Raise INVALID_REQUEST if a broker could use the API to make itself a member."""
        if self.options.identity.knows_peers_only_by_host:
            reason = (
                "with TLS, changing the meta nodes needs a secret too, because any certificate of "
                "the CA could otherwise become a member. Restart all meta nodes together with the "
                "same MQ9_META_SECRET"
            )
            raise error("INVALID_REQUEST", reason=reason)

    # --- Commands ---------------------------------------------------------------------------------

    def _propose(self, body: bytes, is_quiet: bool, future: Future[pb.CommandResult]) -> None:
        if self.raft.pending_count() >= limits.META_PROPOSALS_MAX:
            reason = f"{limits.META_PROPOSALS_MAX} commands are waiting"
            _fail(future, error("LIMIT_EXCEEDED", reason=reason))
            return
        self._propose_reports()  # An election must know all marks that have arrived before it.
        self.raft.propose(body, partial(self._resolve, future), is_quiet=is_quiet)
        self._entry_due_s = 0.0  # A round could overtake this command.
        self._schedule_iteration()

    def _postpone_report(self, body: bytes, future: Future[pb.CommandResult]) -> None:
        """Let a report share its write with those that arrive soon. Its reply waits for that."""
        if len(self._waiting_reports) >= limits.META_REPORTS_WAITING_MAX:
            self._propose(body, True, future)
            return
        self._waiting_reports.append((body, future))
        due_s = time.monotonic() + limits.META_REPORT_WAIT_S
        self._entry_due_s = min(self._entry_due_s, due_s)
        self._barrier_due_s = min(self._barrier_due_s, due_s)

    def _propose_reports(self) -> None:
        reports, self._waiting_reports = self._waiting_reports, []
        for body, future in reports:
            self.raft.propose(body, partial(self._resolve, future), is_quiet=True)

    def _resolve(self, future: Future[Any], result: Any, reason: int) -> None:
        """Give a future the outcome of its proposal. `reason` is a FAIL_REASON of PySyncObj."""
        if reason == FAIL_REASON.SUCCESS:
            _succeed(future, result)
        elif reason == FAIL_REASON.NOT_LEADER:
            _fail(future, NotLeader(self.raft.live_leader))
        else:
            _fail(future, OutcomeUnknown())

    # --- Barriers ---------------------------------------------------------------------------------

    def _request_barrier(self, disk: bool, soon: bool, future: Future[int]) -> None:
        self._waiting_requests.append(_BarrierRequest(future, reads_disk=disk))
        if disk:
            self._entry_due_s = 0.0  # The entry logs the waiting reports, which the caller reads.
        if soon:
            self._barrier_due_s = 0.0
            self._schedule_iteration()

    def _send_barrier_if_due(self) -> None:
        now_s = time.monotonic()
        is_in_flight = self._requests_in_flight is not None
        if not self.raft.is_leader or is_in_flight or now_s < self._barrier_due_s:
            return
        self._barrier_due_s = now_s + self.options.barrier_s
        self._requests_in_flight, self._waiting_requests = self._waiting_requests, []
        if self._is_round_enough(now_s):
            self._round_began_s = now_s
            self._barrier_due_s = min(self._barrier_due_s, self._entry_due_s)
            self.raft.begin_round()
        else:
            self._log_barrier(now_s)

    def _is_round_enough(self, now_s: float) -> bool:
        """Whether the next barrier needs no entry.

        A round commits nothing, so the log must still end with the entry of the last barrier.
        Changes of the members add entries without a proposal.
        """
        raft = self.raft
        if now_s >= self._entry_due_s or raft.journal.last_index != self._barrier_rev:
            return False
        return raft.rounds.is_supported_by(raft.connected)

    def _log_barrier(self, began_s: float) -> None:
        """Propose the waiting reports, and then the entry of the barrier in flight."""
        # The effect of a command reaches the disk with the first write after its commit. If this
        # entry is too early for that, the next barrier must write again.
        has_pending_commands = self.raft.pending_count() > 0
        rest_s = 0.0 if has_pending_commands else limits.META_IDLE_WRITE_S
        self._entry_due_s = time.monotonic() + rest_s
        self._propose_reports()
        command = pb.MetaCommand(version=1, barrier=pb.Barrier())
        self.raft.propose(
            command.SerializeToString(), partial(self._on_barrier, began_s), is_quiet=True
        )

    def _check_round(self) -> None:
        """End the round in flight if a majority has replied, or replace it with an entry."""
        began_s, rounds = self._round_began_s, self.raft.rounds
        if began_s is None or not self.raft.is_leader:
            return
        if rounds.is_confirmed():
            self._round_began_s = None
            self._on_barrier(began_s, pb.CommandResult(rev=self._barrier_rev), FAIL_REASON.SUCCESS)
        elif not rounds.is_supported_by(self.raft.connected):
            self._round_began_s = None
            self._log_barrier(began_s)
            self._schedule_iteration()

    def _on_barrier(self, proposed_s: float, result: pb.CommandResult | None, reason: int) -> None:
        """The barrier in flight has ended. Without a `result`, it has failed for this `reason`."""
        requests, self._requests_in_flight = self._requests_in_flight or [], None
        if result is None:
            self._entry_due_s = 0.0
            for request in requests:
                self._resolve(request.future, None, reason)
            return
        self._barrier_rev = result.rev
        self._proven_requests += [(request, result.rev) for request in requests]
        self._events.on_barrier(result.rev, proposed_s)
        if not self.state.view.is_bootstrapped and not self._is_bootstrapping:
            self._bootstrap()

    def _complete_barriers(self) -> None:
        """Answer the requests whose barrier has succeeded in this iteration."""
        proven, self._proven_requests = self._proven_requests, []
        if any(request.reads_disk for request, _ in proven):
            self.raft.flush_state()
        for request, rev in proven:
            _succeed(request.future, rev)

    def _bootstrap(self) -> None:
        """As the first leader of a new cluster, create its identity and its slots.

        If this fails, the next barrier tries again.
        """
        self._is_bootstrapping = True
        defaults = self.options.defaults
        found = pb.Found(
            cluster_id=secrets.token_bytes(16),
            slots=defaults.slots,
            replication_factor=defaults.replication_factor,
            min_in_sync=defaults.min_in_sync,
            rebuild_after_s=limits.REBUILD_AFTER_S,
        )

        def done(_: Future[pb.CommandResult]) -> None:
            self._is_bootstrapping = False

        self.propose(pb.MetaCommand(found=found)).add_done_callback(done)


def _version_of(command: pb.MetaCommand) -> int:
    """Return the oldest version that can express the command, so that older nodes can apply it.

    MetaCommand in raft.proto describes the versions.
    """
    if command.HasField("raise_level"):
        return 3
    if command.register.feature_level:
        return 2
    return 1


def _refused(failure: Mq9Error) -> Future[pb.CommandResult]:
    """Return the future of a command that is not proposed."""
    future: Future[pb.CommandResult] = Future()
    future.set_exception(failure)
    return future


def _succeed(future: Future[Any], result: Any) -> None:
    with suppress(InvalidStateError):  # the caller has cancelled the request
        future.set_result(result)


def _fail(future: Future[Any], failure: BaseException) -> None:
    with suppress(InvalidStateError):  # the caller has cancelled the request
        future.set_exception(failure)
