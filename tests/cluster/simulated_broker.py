"""One broker of simulation.py: its clock, links, session, partitions and event loop around the real replicator."""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from google.protobuf.message import Message
from msgspec import Struct

from broker_node.cluster.membership.lease import BrokerLease
from broker_node.cluster.replication.host import Changes
from broker_node.cluster.replication.leader import Leader
from broker_node.cluster.replication.replicator import OPEN_S_PER_TICK, TICK_S, Replicator
from broker_node.cluster.replication.shard_commit import ShardCommit
from broker_node.cluster.replication.split_or_merge import SplitOrMerge
from broker_node.storage.commit import GroupCommit
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import message_key, pack_u64, unpack_u64
from broker_node.storage.records import verified_payload, with_checksum
from meta_service import elections, reshaping, rules
from meta_service.api.v1 import meta_pb2 as meta
from mq9.errors import Mq9Error, StorageError
from mq9.testing.clock import ManualClock

if TYPE_CHECKING:
    from tests.cluster.simulation import Simulation

LEASE_S = 2.5
TIER = 2


class InvariantError(AssertionError):
    """The simulated cluster has lost data, or has done something else that must not happen."""


class Clock(ManualClock):
    """The simulated time of one broker. It is ahead of the others during a call that takes long."""

    def __init__(self, world: Simulation) -> None:
        super().__init__()
        self._world = world
        self.ahead_s = 0.0

    def monotonic_s(self) -> float:
        return self._world.now_s + self.ahead_s

    def wall_ms(self) -> int:
        return round(self.monotonic_s() * 1000)


class Link:
    """One end of a link. The simulation sets `is_congested` at random."""

    is_half_full = False

    def __init__(self, world: Simulation, owner: Broker, node: str, incarnation: int) -> None:
        self.world = world
        self.owner = owner
        self.node = node
        self.incarnation = incarnation
        self.is_up = True
        self.is_congested = False
        self.other: Link
        self._last_s = 0.0

    @property
    def replication_bytes(self) -> int:
        return 1 << 30 if self.is_congested else 0

    def send(self, kind: str, message: Message) -> None:
        if not self.is_up:
            return
        world = self.world
        data = message.SerializeToString()
        self._last_s = max(
            self._last_s, self.owner.clock.monotonic_s() + world.random.expovariate(200)
        )
        self._last_s += world.sending_s(self, message)
        world.at(self._last_s, lambda: self.other.on_arrived(kind, type(message).FromString(data)))

    def send_row(self, kind: str, row: Struct, size: int) -> None:
        raise AssertionError("replication sends no rows")

    def flush(self) -> None:
        """Nothing is queued."""

    def on_arrived(self, kind: str, message: Any) -> None:
        self.owner.run(lambda: self.owner.on_message(self, kind, message) if self.is_up else None)


OnResult = Callable[[meta.IsrChange, meta.SlotResult | None], None]


class Session:
    """The state of the cluster as a broker knows it: older than that of the meta service by a random time."""

    def __init__(self, broker: Broker) -> None:
        self.node = broker.name
        self.lease = BrokerLease(broker.clock.monotonic_s)
        self.lease_holds = self.lease.holds
        self.has_meta_lease = self.lease.is_from_meta
        self.is_renewal_late = lambda: broker.world.has_promises and self.lease.is_late()
        self.on_promised = broker.on_promised
        self.reregister = broker.reregister
        self.request_isr = broker.request_isr
        self.report_positions = broker.report_positions
        self.has_lost_data = False
        self.incarnation = 0
        self.brokers: dict[str, meta.Broker] = {}
        self.slots: dict[int, meta.Slot] = {}
        self.config: meta.ClusterConfig | None = None
        self.slow_brokers: dict[str, meta.SlowBroker] = {}
        self.rev = 0
        self.lease_s = LEASE_S

    def on_floors_changed(self, changes: Changes) -> None:
        """No consumer group is reported."""


class Partition:
    """A slot that is served. It counts its messages in memory, as a real partition does."""

    def __init__(self, world: Simulation, store: Store, slot: int, commit: ShardCommit) -> None:
        """Raises DATA_DAMAGED."""
        self.world = world
        self.store = store
        self.slot = slot
        self.commit = commit
        self.mailbox = slot << 48 | 1
        self.key = pack_u64(self.mailbox)
        row = store.get(Table.STATE, self.key)
        self.count = unpack_u64(verified_payload(self.key, row)) if row else 0

    def write(self) -> None:
        world = self.world
        world.last_message += 1
        key = message_key(self.mailbox, TIER, world.last_message)
        self.count += 1
        world.slot_of[key] = self.slot
        self._commit(key, with_checksum(key, b"x" * world.random.randrange(1, 200)), world.written)

    def remove(self, key: bytes) -> None:
        if self.store.get(Table.MESSAGE, key) is None or key in self.world.removing:
            return
        self.count -= 1
        self.world.removing.add(key)
        self._commit(key, None, self.world.removed)

    def _commit(self, key: bytes, value: bytes | None, acknowledged: set[bytes]) -> None:
        batch = self.commit.batch
        if value is None:
            batch.delete(Table.MESSAGE, key)
        else:
            batch.put(Table.MESSAGE, key, value)
        batch.put(Table.STATE, self.key, with_checksum(self.key, pack_u64(self.count)))
        self.world.unanswered[self] += 1
        self.commit.then(self._on_committed, key, acknowledged)

    def _on_committed(self, failure: Mq9Error | None, key: bytes, acknowledged: set[bytes]) -> None:
        self.world.unanswered[self] -= 1
        if failure is None:
            acknowledged.add(key)
            self.world.check_acknowledged(
                self.slot, key, is_written=acknowledged is self.world.written
            )


class SlowStore:
    """The store of a broker, with the speed of its disk."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self.sync_s = 0.0

    def commit(self, batch: Batch) -> None:
        self._broker.store.commit(batch)
        if batch:
            self._broker.world.on_commit(self._broker.name, batch)
            self._broker.clock.ahead_s += self._broker.sync_s


class Broker:
    """The process of a broker. Its disk is in `Simulation.stores`."""

    def __init__(self, world: Simulation, name: str) -> None:
        self.world = world
        self.name = name
        self.is_up = True
        self.store = world.stores[name]
        self.sync_s = 0.0  # how long a commit blocks this broker
        self.clock = Clock(world)
        self.session = Session(self)
        self.lag_s = 0.0  # how much later than others it learns of changes
        self.busy_until_s = 0.0  # the event loop
        self.paused_until_s = 0.0  # the whole process
        self.had_lease = False
        self._lease_timer_s = 0.0
        # that wait for the event loop; the first one may run now
        self._calls: deque[Callable[[], object]] = deque()
        self.partitions: dict[int, Partition] = {}
        # slots with mailboxes in memory, and the leader that has served them last
        self.memory: dict[int, Leader] = {}
        self._shards: dict[int, range] = {}
        self.commit = GroupCommit(
            cast("Store", SlowStore(self)),
            self.clock,
            call_soon=self.call_soon,
            call_soon_threadsafe=self.call_soon,
            mode="inline",
        )
        self.replicator = Replicator(self.store, self.commit, self.clock, self.session, self)
        self._tick()

    # --- The event loop -------------------------------------------------------------------------------------------

    def run(self, call: Callable[[], object]) -> None:
        """Call this on the event loop: now, or as soon as it has time."""
        self._calls.append(call)
        if len(self._calls) == 1:
            self._run_calls()

    def _run_calls(self) -> None:
        while self._calls and self.is_up:
            if self.world.now_s < self.busy_until_s:
                self.world.at(self.busy_until_s, self._run_calls)
                return
            self._calls[0]()
            self._calls.popleft()  # not before: calls that this one has caused come after it
            self.busy_until_s = max(self.busy_until_s, self.clock.monotonic_s())
            self.clock.ahead_s = 0.0

    def call_soon(self, call: Callable[[], None]) -> None:
        self.world.at(
            self.clock.monotonic_s() + self.world.random.expovariate(500), lambda: self.run(call)
        )

    def _tick(self) -> None:
        self.replicator.tick()
        for slot, slot_leader in self.replicator.leaders.items():
            if slot_leader.corruption is not None and self.name not in self.world.corrupt:
                raise InvariantError(
                    f"{self.name} cannot read slot {slot}: {slot_leader.corruption.text}"
                )
        self.world.at(self.clock.monotonic_s() + TICK_S, lambda: self.run(self._tick))

    # --- The session ----------------------------------------------------------------------------------------------

    def reregister(self) -> None:
        self.end_lease()
        self.world.later(lambda: self.run(lambda: self.world._register(self)))

    def on_promised(self, asked_s: float, length_s: float) -> None:
        self.session.lease.on_promised(asked_s, length_s)
        self.world.at(self.clock.monotonic_s(), lambda: self.run(self.update_lease))

    def end_lease(self) -> None:
        self.session.lease.end()
        self.update_lease()

    def update_lease(self) -> None:
        """As in `BrokerSession`."""
        lease = self.session.lease
        lease.update()
        holds = lease.lasts()
        if holds and lease.until_s != self._lease_timer_s:
            self._lease_timer_s = lease.until_s
            self.world.at(lease.until_s, lambda: self.run(self.update_lease))
        if holds is not self.had_lease:
            self.had_lease = holds
            self.replicator.on_lease_changed(holds)

    # --- For the replicator ---------------------------------------------------------------------------------------

    def open(self, leader: Leader) -> None:
        self._shards[leader.slot] = leader.shard
        for slot in leader.shard:
            if slot in self.partitions:
                raise InvariantError(f"{self.name} opened slot {slot} twice")
            self._open_memory(slot, leader)
            self.world.check_complete(self.name, slot)
            self.world.at(self.clock.monotonic_s(), partial(self.world.check_one_serves, slot))
        try:
            self.partitions |= {
                slot: Partition(self.world, self.store, slot, leader.commit)
                for slot in leader.shard
            }
        except StorageError as failure:
            leader.report_corruption(failure)
        self.clock.ahead_s += self.world.random.choice((0, 0, 0.02, OPEN_S_PER_TICK, 0.5))

    def _open_memory(self, slot: int, leader: Leader) -> None:
        """Mailboxes in memory outlast a pause, but not another leader."""
        if slot in self.memory and self.memory[slot] is not self.world.last_leaders[slot]:
            raise InvariantError(f"{self.name} serves old memory mailboxes of slot {slot}")
        if slot not in self.memory and self.world.last_leaders.get(slot) is leader:
            raise InvariantError(
                f"{self.name} has lost the memory mailboxes of slot {slot} without a change of the leader"
            )
        self.memory[slot] = self.world.last_leaders[slot] = leader

    def drop_memory(self, shard: range) -> None:
        for slot in shard:
            self.memory.pop(slot, None)

    def pause(self, slot: int) -> None:
        self.world.count("paused")
        self.close(slot, keeps_memory=True)

    def close(self, slot: int, *, keeps_memory: bool = False) -> None:
        shard = self._shards.pop(slot)
        for each in shard:
            self.partitions.pop(each, None)
        if not keeps_memory:
            self.drop_memory(shard)

    def request_isr(self, change: meta.IsrChange, on_result: OnResult) -> None:
        request = meta.AlterIsrRequest(
            node=self.name, incarnation=self.session.incarnation, changes=[change]
        )
        world = self.world

        def send() -> None:
            if not world.reaches_meta(self.name):
                return
            result = world.command(rules.alter_isr, request)
            world.later(lambda: self.run(lambda: on_result(change, result.slots[0])))

        world.later(send)

    def report_positions(
        self, positions: list[meta.SlotPosition], on_done: Callable[[bool], None]
    ) -> None:
        request = meta.PositionsRequest(
            node=self.name, incarnation=self.session.incarnation, slots=positions
        )
        world = self.world

        def send() -> None:
            is_stored = (
                world.reaches_meta(self.name)
                and world.command(elections.report, request).outcome == meta.OK
            )
            world.later(lambda: self.run(lambda: on_done(is_stored)))

        world.later(send)

    # --- Splits and merges ----------------------------------------------------------------------------------------

    def reshape(self, shards: list[int], cuts: list[int]) -> None:
        """As in `HandOvers`, but without a look at the replicas, and with requests that are late, lost or repeated."""
        if self.session.lease_holds() and all(slot in self.replicator.serving for slot in shards):
            self._continue(
                SplitOrMerge(
                    self.replicator, [self.replicator.leaders[slot] for slot in shards], cuts
                )
            )

    def _continue(self, attempt: SplitOrMerge) -> None:
        world, request = self.world, attempt.step()

        def send() -> None:
            outcome = world.command(reshaping.reshape, request).outcome
            if outcome == meta.OK:
                world.count("split" if request.cuts else "merged")
            if world.random.random() < 0.7:
                world.later(lambda: self.run(lambda: attempt.on_reply(outcome)))

        if request is not None and world.reaches_meta(self.name):
            world.at(world.now_s + world.random.choice(world.reply_s), send)
        if not attempt.is_over:
            world.at(
                world.now_s + (0.02 if request is None else 0.2),
                lambda: self.run(lambda: self._continue(attempt)),
            )

    # --- Links ----------------------------------------------------------------------------------------------------

    def on_message(self, link: Link, kind: str, message: Any) -> None:
        if kind == "appends":
            self.replicator.on_appends(link, [message])
        elif kind == "copies":
            self.replicator.on_copies(link, [message])
        elif kind == "acks":
            self.replicator.on_acks(link, [message])
        elif kind == "standings":
            self.replicator.on_space_level(link.node, message.room)
        elif kind == "promises":
            self.replicator.promises.on_promises(link, [message])
        elif kind == "releases":
            self.replicator.on_releases(link, [message])
