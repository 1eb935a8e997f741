"""Raft nodes in one process. A schedule with a seed controls the network, the crashes and the timeouts.

The nodes are real RaftNodes with real disks and the real frame codec. The disks run without fsync, because
the crashes here lose all uncommitted data anyway. Messages are lost, repeated and reordered. Nodes are
disconnected, crash, restart, and restart with empty disks. The election timeouts are so long that the clock
never causes an election; only the schedule does.

The fleet checks all the time that each term has one leader, that all nodes have the same entry at the same
index, and that every acknowledged command stays in the history of every node.
"""

import random
import shutil
from pathlib import Path

from pysyncobj.config import FAIL_REASON

from meta_service.comparison import Progress
from meta_service.contracts import Tuning
from meta_service.disk import CLIENTS, NODE, STATE_TABLES, Disk
from meta_service.frames import Message, decode, encode
from meta_service.journal import INDEX
from meta_service.raft import RaftNode
from meta_service.repair import open_or_repair
from meta_service.snapshot import APPLIED_KEY, ReceivedSnapshot

TUNING = Tuning(
    heartbeat_s=500,
    election_min_s=2000,
    election_max_s=3000,
    step_down_s=1e9,
    log_entries_max=12,
    log_entries_kept=3,
    peer_wait_s=1e6,
)
IN_FLIGHT_MAX = 60


class SafetyError(Exception):
    """A guarantee of Raft does not hold."""


class History:
    """A state machine whose state is the list of all applied entries."""

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        with disk.snapshot() as snapshot:
            applied = snapshot.get(NODE, APPLIED_KEY)
            self.entries = {INDEX.unpack(key)[0]: value for key, value in snapshot.rows(CLIENTS)}
        self.applied: int = INDEX.unpack(applied)[0] if applied else 0

    def apply(self, index: int, command: bytes | None) -> bytes:
        assert index == self.applied + 1 or self.applied == 0, f"entry {index} after {self.applied}"
        self.applied = index
        self.entries[index] = command or b"-"
        self._disk.put(CLIENTS, INDEX.pack(index), command or b"-")
        return command or b"-"

    def save(self) -> None:
        self._disk.put(NODE, APPLIED_KEY, INDEX.pack(self.applied))

    def install(self, snapshot: ReceivedSnapshot) -> None:
        for table in STATE_TABLES:
            self._disk.clear(table)
        self.entries = {}
        for row in snapshot.rows():
            self._disk.put(row.table, row.key, row.value)
            self.entries[INDEX.unpack(row.key)[0]] = row.value
        self.applied = snapshot.index
        self.save()


class Wire:
    """Puts the messages of a node into the network of the fleet."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        self._fleet, self._name = fleet, name

    def send(self, peer: str, message: Message) -> None:
        if self._fleet.is_connected(self._name, peer):
            self._fleet.network.append((self._name, peer, encode(message)))

    def has_capacity(self, peer: str) -> bool:
        return len(self._fleet.network) < IN_FLIGHT_MAX


class Running:
    """A running node."""

    def __init__(self, fleet: Fleet, name: str) -> None:
        directory = fleet.directory / name
        others = fleet.peers_of(name)
        self.disk = open_or_repair(directory, len(others), lambda: Disk(directory, sync=False))
        self.history = History(self.disk)
        self.raft = fleet.kind(name, others, self.disk, self.history, Wire(fleet, name), TUNING)
        # a crash deletes the messages of all elections in which the node voted
        self.raft.admission._wait_s = 0

    def crash(self) -> None:
        self.raft.close()
        self.disk.close()


class Fleet:
    """The nodes and the network between them."""

    def __init__(
        self, directory: Path, seed: int, size: int = 3, kind: type[RaftNode] = RaftNode
    ) -> None:
        self.directory = directory
        self.names = [f"n{number}" for number in range(size)]
        self.kind = kind
        self.rng = random.Random(seed)
        self.network: list[tuple[str, str, bytes]] = []
        self.cut: set[tuple[str, str]] = set()
        self.up: dict[str, Running] = {}
        self.leaders: dict[int, str] = {}
        self.agreed: dict[int, bytes] = {}  # index -> the entry that the first node applied
        self.proposed = 0
        self.acknowledged: set[bytes] = set()
        self.crashes = self.wipes = 0
        for name in self.names:
            self.start(name)

    def peers_of(self, name: str) -> list[str]:
        """The other nodes in the --members of a node."""
        return [other for other in self.names if other != name]

    def is_connected(self, one: str, other: str) -> bool:
        return one in self.up and other in self.up and (one, other) not in self.cut

    def start(self, name: str) -> None:
        node = self.up[name] = Running(self, name)
        for other in self.peers_of(name):
            if other in self.up and name in self.peers_of(other):
                peer = self.up[other].raft
                node.raft.on_connected(other)
                peer.on_connected(name)
                self.greet(other, name)
                self.greet(name, other)

    def start_all(self) -> None:
        """Start the nodes that are off, and connect all."""
        self.cut = set()
        for name in self.names:
            if name not in self.up:
                self.start(name)

    def greet(self, sender: str, receiver: str) -> None:
        """These disks forget nothing, so Raft must be safe without the comparison of logs, which would hide
        defects."""
        self.up[receiver].raft.comparison.end()
        self.up[receiver].raft.on_hello(sender, self.up[sender].raft.admission.is_blank, Progress())

    def crash(self, name: str) -> None:
        self.up.pop(name).crash()
        self.crashes += 1
        self.network = [message for message in self.network if name not in message[:2]]
        for other, node in self.up.items():
            if name in self.peers_of(other):
                node.raft.on_disconnected(name)

    def wipe(self, name: str) -> None:
        """Replace the disk with an empty one. That is allowed while all other nodes run and are members."""
        self.crash(name)
        shutil.rmtree(self.directory / name)
        self.wipes += 1
        self.start(name)

    def close(self) -> None:
        for node in self.up.values():
            node.crash()

    # --- One step of the schedule -------------------------------------------------------------------------------------

    def step(self) -> None:
        chance = self.rng.random()
        if chance < 0.62:
            self.deliver()
        elif chance < 0.80:
            if self.up:
                self.tick(self.rng.choice(list(self.up.values())))
        elif chance < 0.88:
            self.propose()
        elif chance < 0.91:
            self.time_out(self.rng.choice(self.names))
        elif chance < 0.95:
            for node in self.up.values():
                node.raft._SyncObj__newAppendEntriesTime = 0
        elif chance < 0.975:
            self.disturb()
        else:
            down = [name for name in self.names if name not in self.up]
            if down:
                self.start(self.rng.choice(down))
        self.check()

    def disturb(self) -> None:
        kind = self.rng.random()
        name = self.rng.choice(self.names)
        if kind < 0.35:
            if name in self.up:
                self.crash(name)
        elif kind < 0.42:
            members = [
                other for other, node in self.up.items() if not node.raft.admission.is_pending
            ]
            if len(members) == len(self.names) > 1 and not self.cut:
                self.wipe(name)
        elif kind < 0.7:
            pairs = [(one, other) for one in self.names for other in self.names if one != other]
            one_way = self.rng.random() < 0.4
            self.cut = (
                set(self.rng.sample(pairs, min(1, len(pairs))))
                if one_way
                else {pair for pair in pairs if name in pair}
            )
        else:
            self.cut = set()

    def deliver(self) -> None:
        if not self.network:
            return
        place = self.rng.randrange(len(self.network)) if self.rng.random() < 0.5 else 0
        sender, receiver, body = self.network[place]
        fate = self.rng.random()
        if fate > 0.06:  # otherwise the message stays and arrives again
            del self.network[place]
        is_lost = 0.06 < fate <= 0.12
        if not is_lost and self.is_connected(sender, receiver):
            self.up[receiver].raft.on_message(sender, decode(body))
        if len(self.network) > 2 * IN_FLIGHT_MAX:
            del self.network[:IN_FLIGHT_MAX]

    def tick(self, node: Running) -> None:
        node.raft.tick()
        if node.raft.is_leader:
            leader = self.leaders.setdefault(node.raft.term, node.raft.selfNode.id)
            if leader != node.raft.selfNode.id:
                raise SafetyError(
                    f"{leader} and {node.raft.selfNode.id} lead term {node.raft.term}"
                )

    def time_out(self, name: str) -> None:
        """Let the election timeout of this node pass."""
        if name in self.up:
            raft = self.up[name].raft
            raft._SyncObj__raftElectionDeadline = 0
            raft._leader_seen_s = float("-inf")
            raft._pre_vote_due_s = 0
            self.end_wait(raft)
            for other in self.up.values():  # some other nodes do not remember the leader either
                if self.rng.random() < 0.7:
                    other.raft._leader_seen_s = float("-inf")

    def end_wait(self, raft: RaftNode) -> None:
        """Let the time pass for which a node waits for its peers after its start, if the wait has begun."""
        raft.comparison._until_s -= TUNING.peer_wait_s

    def propose(self) -> None:
        leaders = [node for node in self.up.values() if node.raft.is_leader]
        if leaders:
            self.proposed += 1
            command = b"c%d" % self.proposed
            self.rng.choice(leaders).raft.propose(
                command, lambda result, reason: self._done(command, reason)
            )

    def _done(self, command: bytes, reason: int) -> None:
        if reason == FAIL_REASON.SUCCESS:
            self.acknowledged.add(command)

    # --- Guarantees ---------------------------------------------------------------------------------------------------

    def check(self) -> None:
        for name, node in self.up.items():
            entries = node.history.entries
            last = node.history.applied
            if last > 1 and self.agreed.setdefault(last, entries[last]) != entries[last]:
                raise SafetyError(
                    f"{name} applied {entries[last]!r} at {last}, others {self.agreed[last]!r}"
                )

    def check_histories(self) -> None:
        for name, node in self.up.items():
            for index, command in node.history.entries.items():
                if self.agreed.setdefault(index, command) != command:
                    raise SafetyError(
                        f"{name} has {command!r} at {index}, others {self.agreed[index]!r}"
                    )
        lost = self.acknowledged - set(self.agreed.values())
        if lost:
            raise SafetyError(f"acknowledged, but on no node: {sorted(lost)[:5]}")

    def settle(self) -> None:
        """Start all nodes and lose no more messages. Then all nodes must get all entries."""
        self.start_all()
        last = b"the last"
        for iteration in range(4000):
            if iteration % 200 == 0:
                self.time_out(self.rng.choice(self.names))
            for node in self.up.values():
                node.raft._SyncObj__newAppendEntriesTime = 0
                self.tick(node)
            for sender, receiver, body in self.network:
                self.up[receiver].raft.on_message(sender, decode(body))
                self.tick(self.up[receiver])
            self.network = []
            leaders = [node for node in self.up.values() if node.raft.is_leader]
            if last not in self.acknowledged and leaders and iteration % 20 == 0:
                leaders[0].raft.propose(last, lambda result, reason: self._done(last, reason))
            if all(last in node.history.entries.values() for node in self.up.values()):
                break
        else:
            raise SafetyError(
                f"no agreement: {[(n, u.raft.role, u.raft.term, u.history.applied) for n, u in self.up.items()]}"
            )
        self.check_histories()
        for node in self.up.values():
            missing = self.acknowledged - set(node.history.entries.values())
            if missing:
                raise SafetyError(
                    f"{node.raft.selfNode.id} lacks acknowledged commands: {sorted(missing)[:5]}"
                )


def run(
    directory: Path, seed: int, steps: int, size: int = 3, kind: type[RaftNode] = RaftNode
) -> Fleet:
    """Run one schedule. Raises SafetyError, or the exception of a node."""
    fleet = Fleet(directory, seed, size, kind)
    try:
        for _ in range(steps):
            fleet.step()
        fleet.settle()
    finally:
        fleet.close()
    return fleet
