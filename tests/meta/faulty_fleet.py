"""A fleet whose disks fail: in a minority of the nodes, combined with crashes of all nodes and every order of
return.

A node counts as faulty from its fault until it has caught up. A node with an old copy of its directory never
ends its wait for the others: the loss after that wait cannot be prevented (docs/design/meta-service.md#disk-faults).
All other nodes end it at any time.
Besides the checks of every fleet, an intact majority must serve, a leader must not count
entries that a peer has lost, and in the end every node must be a member again.
"""

import itertools
import random
from collections import Counter
from pathlib import Path
from typing import Any

from meta_service.frames import decode
from meta_service.raft import RaftNode
from tests.meta.faults import FILE_FAULTS, Files, copy_of, corrupt_file, put_back
from tests.meta.fleet import Fleet, SafetyError

OUTAGES = 3  # in one schedule
ITERATIONS_MAX = 600


class FaultyFleet(Fleet):
    """The nodes, their network, and earlier copies of their directories."""

    def __init__(
        self, directory: Path, seed: int, size: int = 3, kind: type[RaftNode] = RaftNode
    ) -> None:
        self.greeted: set[tuple[str, str]] = set()
        self.faulty: set[str] = set()
        self.forgetful: set[str] = set()  # faulty nodes that cannot detect their fault
        self.copies: dict[str, list[Files]] = {}
        self.faults: Counter[str] = Counter()
        super().__init__(directory, seed, size, kind)
        self.copy_directories()

    # --- Connections: a node that is cut off cannot announce its log --------------------------------------------------

    def greet(self, sender: str, receiver: str) -> None:
        if (sender, receiver) not in self.greeted and super().is_connected(sender, receiver):
            self.greeted.add((sender, receiver))
            raft = self.up[sender].raft
            self.up[receiver].raft.on_hello(sender, raft.admission.is_blank, raft.progress)

    def is_connected(self, one: str, other: str) -> bool:
        self.greet(one, other)
        return super().is_connected(one, other)

    def crash(self, name: str) -> None:
        super().crash(name)
        self.greeted = {pair for pair in self.greeted if name not in pair}

    def end_wait(self, raft: RaftNode) -> None:
        if raft.selfNode.id not in self.forgetful:
            super().end_wait(raft)

    def wipe(self, name: str) -> None:
        """Only `fail_disk` causes faults here, because it keeps them in a minority."""

    def check(self) -> None:
        super().check()
        for pair in itertools.permutations(self.up, 2):
            self.greet(*pair)
        for name, node in self.up.items():
            if node.raft.admission.has_caught_up or node.raft.is_leader:
                self.faulty.discard(name)
                self.forgetful.discard(name)
            for peer, index in (
                node.raft._SyncObj__raftMatchIndex.items() if node.raft.is_leader else ()
            ):
                other = self.up.get(peer.id)
                if (
                    other is not None
                    and other.raft.term <= node.raft.term
                    and index > other.raft.journal.last_index
                ):
                    raise SafetyError(
                        f"{name} counts entry {index} for {peer.id}, which has lost it"
                    )

    # --- Faults -------------------------------------------------------------------------------------------------------

    def copy_directories(self) -> None:
        for name in self.up:
            self.copies.setdefault(name, []).append(copy_of(self.directory / name))

    def fail_disk(self, name: str) -> None:
        """A disk that has ignored fsync is a recent copy of the directory."""
        fault = self.rng.choice(FILE_FAULTS) if self.rng.random() < 0.5 else "old directory"
        old = self.rng.choice(self.copies[name][-self.rng.choice([1, 2, 100]) :])
        self.faults[fault] += 1
        self.faulty.add(name)
        if fault == "old directory":
            self.forgetful.add(name)
            put_back(self.directory / name, old)
        else:
            corrupt_file(self.directory / name, fault, old, self.rng)

    def outage(self, order: tuple[str, ...]) -> None:
        """A minority falls behind, disks fail, and the nodes return in this order."""
        minority = len(self.names) // 2
        self.start_all()
        self.copy_directories()
        behind = self.rng.sample(self.names, minority)
        self.cut = {
            (one, other)
            for one in self.names
            for other in self.names
            if (one in behind) != (other in behind)
        }
        self.serve(self.rng.randrange(5, 20))
        if self.rng.random() < 0.3:
            self.copy_directories()
            self.serve(3)
        victims = self.rng.sample(self.names, minority - len(self.faulty))
        others = [name for name in self.names if name not in behind]
        for name in sorted({*victims, *self.rng.choice([self.names, self.names, others, victims])}):
            self.crash(name)
        for name in victims:
            self.fail_disk(name)
        self.cut = (
            {pair for pair in self.cut if not set(pair) & set(victims)}
            if self.rng.random() < 0.3
            else set()
        )
        for name in order:
            if name not in self.up:
                self.start(name)
                if (
                    len(self.up.keys() - self.faulty) > minority
                    and not self.cut
                    and self.rng.random() < 0.5
                ):
                    self.commit()
                else:
                    self.serve(self.rng.choice([0, 12]))

    # --- A network with few losses ------------------------------------------------------------------------------------

    def serve(self, iterations: int) -> None:
        """Elect and propose for some iterations."""
        for iteration in range(iterations):
            if iteration % 5 == 0:
                self.time_out(self.rng.choice(list(self.up)))
            self.propose()
            for node in self.up.values():
                node.raft._SyncObj__newAppendEntriesTime = 0
                self.tick(node)
            messages, self.network = self.network, []
            links = sorted({message[:2] for message in messages})
            self.rng.shuffle(links)
            for sender, receiver, body in sorted(
                messages, key=lambda message: links.index(message[:2])
            ):
                if self.is_connected(sender, receiver) and self.rng.random() < 0.9:
                    self.up[receiver].raft.on_message(sender, decode(body))
                    self.tick(self.up[receiver])
            self.check()

    def commit(self) -> None:
        """The running nodes must commit a new command."""
        first = self.proposed + 1
        for _ in range(ITERATIONS_MAX // 5):
            self.serve(5)
            if any(
                b"c%d" % number in self.acknowledged for number in range(first, self.proposed + 1)
            ):
                return
        raise SafetyError(
            f"no service: {[(name, node.raft.role, node.raft.progress) for name, node in self.up.items()]}"
        )

    def heal(self) -> None:
        """All nodes run, and must become members with all acknowledged commands."""
        self.start_all()
        for _ in range(20):
            self.commit()
            if not self.faulty:
                self.settle()
                return
        raise SafetyError(f"not repaired: {sorted(self.faulty)}")


def run(directory: Path, seed: int, size: int, kind: type[RaftNode] = RaftNode) -> FaultyFleet:
    """Run one schedule. Consecutive seeds go through all orders of return. Raises SafetyError, or the
    exception of a node."""
    fleet = FaultyFleet(directory, seed, size, kind)
    orders = list(itertools.permutations(fleet.names))
    random.Random(0).shuffle(orders)
    try:
        for number in range(OUTAGES):
            fleet.serve(10)
            fleet.outage(orders[(seed * OUTAGES + number) % len(orders)])
            for _ in range(fleet.rng.choice([0, 150])):
                fleet.step()
            fleet.start_all()
        fleet.heal()
    finally:
        fleet.close()
    return fleet


class VotesWithAnEmptyDisk(RaftNode):
    """A node with an empty disk that becomes a member at once."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if self.admission.is_pending:
            self.admission._become_member("too early")
