"""The simulated cluster with disks that lose and change data, together with crashes of all brokers and every order of return.

One disk is corrupt at a time, and only while another broker has all data. A broker finds its disk in one of these states:

    lost end      an older state; the broker knows of the loss         a changed bit, a lost write or end of the journal
    ignored sync  the last commits are missing; the broker does not know it
    old copy      any older state; the broker does not know it         a snapshot of the volume
    unreadable    an empty disk                                        a short or missing data file, a misplaced write in it
    changed bit   one row fails its checksum when it is read

    python -m tests.cluster.storage_faults --runs 10000 [--seed 1] [--steps 60]
"""

import sys
from collections.abc import Callable
from functools import partial

from broker_node.cluster.replication.shard_logs import ShardLogs
from broker_node.storage.interface import Batch, Store, Table
from broker_node.storage.layout import slot_range
from broker_node.storage.records import verified_payload
from meta_service.change import holders
from meta_service.elections import COMPARE_ALONE_WAIT_MS, order
from mq9.errors import StorageError
from tests.cluster import simulation
from tests.cluster.simulated_broker import Broker, InvariantError
from tests.cluster.simulation import ALL, NODES, SESSION_S, Simulation

STEPS = 60
FAULT_CHANCE = 0.06  # of a step
RETURNS_S: tuple[float, ...] = (0.0, 0.0, 0.3, 3.0, 8.0, 25.0)
TABLES = (Table.MESSAGE, Table.MESSAGE, Table.STATE, Table.SLOT, Table.SLOT_LOG)


class StorageFaultSimulation(Simulation):
    """A simulation whose disks lose and change data.

    `commits` contains the history of each disk.
    """

    def __post_init__(self) -> None:
        self.commits: dict[str, list[Batch]] = {}
        self.knows_loss: set[str] = set()
        self.changed_row: tuple[Table, bytes] | None = None  # on the corrupt disk
        super().__post_init__()

    def new_store(self, name: str) -> Store:
        self.commits[name] = []
        return super().new_store(name)

    def on_commit(self, name: str, batch: Batch) -> None:
        copy = Batch()
        copy.add(batch)
        self.commits[name].append(copy)

    def start(self, name: str, *, has_lost_data: bool = False) -> None:
        super().start(name, has_lost_data=name in self.knows_loss)

    def _register(self, broker: Broker) -> None:
        super()._register(broker)
        if broker.session.incarnation:
            self.knows_loss.discard(broker.name)

    def step(self) -> None:
        self._read()
        self.corrupt = {name for name in self.corrupt if not self._is_repaired(name)}
        if self.corrupt or self.wiped or self.random.random() > FAULT_CHANCE:
            super().step()
        else:
            self._crash_and_corrupt(self.random.choice(NODES))

    # --- Faults ---------------------------------------------------------------------------------------------------

    def _crash_and_corrupt(self, victim: str) -> None:
        if self.random.random() < 0.4:  # some slots continue with two copies
            self.kill(self.random.choice([name for name in NODES if name != victim]))
            self.write_for(self.random.uniform(1, 2 * SESSION_S), 0.5)
        # entries that are newer than the marks, or not committed
        self.write_for(self.random.choice((0.0, 0.1)), 0.02)
        if not all(self._has_other_copy(victim, slot) for slot in self.slots):
            return
        share = self.random.choice((0.0, 0.5, 1.0, 1.0))
        down = [
            name
            for name in NODES
            if name == victim or name not in self.brokers or self.random.random() < share
        ]
        for name in down:
            self.kill(name)
        if len(down) == len(NODES):
            self.count("all crashed")
            # the meta service too: it begins to count the sessions again
            if self.random.random() < 0.5:
                self.heartbeat_s = dict.fromkeys(
                    self.heartbeat_s, self.now_s + self.random.uniform(0, SESSION_S)
                )
        before = {each.slot: self._position(victim, each.slot) for each in self.view.shards()}
        self.corrupt.add(victim)
        self.corrupt_disk(victim)
        returns_s = RETURNS_S
        if any(self._is_unnoticed(victim, slot, position) for slot, position in before.items()):
            self.count("unnoticed with two copies")
            self.heal()
            for broker in self.brokers.values():
                broker.lag_s = broker.sync_s = 0.0
            returns_s = tuple(
                each for each in RETURNS_S if each < COMPARE_ALONE_WAIT_MS / 1000 - SESSION_S
            )
            self.calm_until_s = self.now_s + 3 * COMPARE_ALONE_WAIT_MS / 1000
        delays_s = [self.random.choice(returns_s) + self.random.random() for _ in down]
        for name, delay_s in zip(down, delays_s, strict=True):
            self.at(self.now_s + delay_s, partial(self.start, name))
        self.write_for(max(delays_s), 2.0)

    def write_for(self, duration_s: float, pause_s: float) -> None:
        until_s = self.now_s + duration_s
        while self.now_s < until_s:
            self._write_and_remove()
            self.run(self.now_s + self.random.uniform(0, 2 * pause_s))

    def corrupt_disk(self, name: str) -> None:
        """Corrupt the disk of a broker that is down."""
        count = len(self.commits[name])
        faults: dict[str, Callable[[], None]] = {
            "lost end": lambda: self.return_to(name, count - self.random.randrange(1, 60)),
            "ignored sync": lambda: self.return_to(name, count - self.random.randrange(1, 8)),
            "old copy": lambda: self.return_to(name, self.random.randrange(count + 1)),
            "unreadable": lambda: self.kill_and_wipe(name),
            "changed bit": lambda: self._change_bit(name),
        }
        kind = self.random.choice(list(faults))
        self.count(kind)
        faults[kind]()
        if kind == "lost end":
            self.knows_loss.add(name)

    def return_to(self, name: str, count: int) -> None:
        """The disk keeps only its first commits."""
        kept = self.commits[name][: max(count, 0)]
        self.stores[name] = self.new_store(name)
        for batch in kept:
            self.stores[name].commit(batch)
        self.commits[name] = kept

    def _change_bit(self, name: str) -> None:
        table = self.random.choice(TABLES)
        rows = self.stores[name].scan(table, *slot_range(None), ALL)
        if rows:
            # the newest may be in a repair
            row = rows[-1] if self.random.random() < 0.5 else self.random.choice(rows)
            self.change_row(name, table, *row)

    def change_row(self, name: str, table: Table, key: bytes, value: bytes) -> None:
        changed = bytearray(value)
        changed[self.random.randrange(len(value))] ^= 1 << self.random.randrange(8)
        batch = Batch()
        batch.put(table, key, bytes(changed))
        self.stores[name].commit(batch)  # not in the history: an older copy has the intact row
        self.changed_row = table, key

    # --- The limits of the guarantee ------------------------------------------------------------------------------

    def _position(self, name: str, slot: int) -> tuple[int, int]:
        logs = ShardLogs(self.stores[name])
        logs.follow(Batch(), self.view.shards())
        log = logs.by_slot[slot]
        return log.last_epoch, log.last

    def _has_other_copy(self, victim: str, slot: int) -> bool:
        return bool({*holders(self.view.slots[slot])} - {victim})

    def _is_unnoticed(self, victim: str, slot: int, before: tuple[int, int]) -> bool:
        """Whether only one other broker has the entries that the victim has lost, and only this broker can show the loss.

        Then it must return while the meta service waits (docs/design/replication.md#elections).
        """
        mark = self.view.marks.get(slot)
        names = holders(self.view.slots[slot])
        is_hidden = (order(mark) if mark else (0, 0)) <= self._position(victim, slot) < before
        return (
            victim in names
            and len(names) == 2
            and is_hidden
            and victim not in self.wiped | self.knows_loss
        )

    def _is_repaired(self, name: str) -> bool:
        broker = self.brokers.get(name)
        if broker is None or not broker.session.incarnation or self._has_changed_row(name):
            return False
        return all(
            name in slot.isr and slot.primary
            for slot in self.view.slots.values()
            if name in slot.replicas
        )

    def _has_changed_row(self, name: str) -> bool:
        if self.changed_row is not None:
            table, key = self.changed_row
            try:
                if (value := self.stores[name].get(table, key)) is not None:
                    verified_payload(key, value)
            except StorageError:
                return True
        self.changed_row = None
        return False

    # --- Readers --------------------------------------------------------------------------------------------------

    def _read(self) -> None:
        """Clients read all messages of the slots that the corrupt broker serves."""
        for name in self.corrupt & self.brokers.keys() if self.changed_row else ():
            broker = self.brokers[name]
            for slot in broker.partitions:
                try:
                    for key, value in broker.store.scan(Table.MESSAGE, *slot_range(slot), ALL):
                        verified_payload(key, value)
                except StorageError as failure:
                    broker.replicator.leaders[
                        slot - broker.session.slots[slot].slots_before
                    ].report_corruption(failure)

    def settle(self) -> None:
        """A changed row is repaired when it is read. So the corrupt broker leads its slot at last."""
        for name in self.corrupt if self.changed_row else ():
            self.calm_down()
            if self._has_changed_row(name) and self.changed_row is not None:
                table, key = self.changed_row
                self.transfer(int.from_bytes(key[:2]), name)
                self.run(self.now_s + SESSION_S)
                self._read()
                self.calm_down()
                if self._has_changed_row(name):
                    raise InvariantError(f"{name} still has a damaged row in {table.name}")
        super().settle()


def run(seed: int, steps: int = STEPS) -> Simulation:
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(seed):
        return simulation.play(
            StorageFaultSimulation(seed, width=simulation.width_for(seed)), steps
        )


if __name__ == "__main__":
    sys.exit(simulation.main(run, STEPS))
