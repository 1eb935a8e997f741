"""A fleet whose operator edits --members: by mistake on a minority, and on purpose on all nodes.

Spare machines start with the same lists, and removed nodes keep running. Besides the checks of
every fleet (one leader in each term, one history), the correctly configured majority must commit
within ITERATIONS_MAX iterations, and a planned change must end with the new list on all its nodes.
"""

import itertools
import shutil
from pathlib import Path

from meta_service.histories import first_difference, samples_of
from meta_service.members import check_members, is_majority
from meta_service.members_file import MEMBERS_FILE
from meta_service.raft import RaftNode
from mq9.errors import Mq9Error
from tests.meta.faulty_fleet import FaultyFleet
from tests.meta.fleet import Fleet, SafetyError

MACHINES = [f"n{number}" for number in range(7)]
EVENTS = 3  # in one schedule


class MisconfiguredFleet(FaultyFleet):
    """`members` is the list that the operator means, and `flags` what each machine has."""

    def __init__(self, directory: Path, seed: int, size: int, kind=RaftNode) -> None:
        self.members = frozenset(MACHINES[:size])
        self.flags = dict.fromkeys(MACHINES[:size], self.members)
        self.rejected: set[tuple[str, str]] = set()
        self.second_history: set[str] = set()
        super().__init__(directory, seed, size, kind)

    # --- What the server and its transport do -----------------------------------------------------

    def peers_of(self, name: str) -> list[str]:
        return sorted(self.flags[name] - {name})

    def check_start(self, name: str) -> None:
        check_members(self.directory / name, self.flags[name])

    def start(self, name: str) -> None:
        try:
            self.check_start(name)
        except Mq9Error:
            self.faults["refused"] += 1
            return
        super().start(name)

    def has_other_history(self, receiver: RaftNode, sender: RaftNode) -> bool:
        samples = samples_of(sender.journal, sender.progress.committed)
        difference = first_difference(
            receiver.journal, receiver.progress.committed, sender.progress.committed, samples
        )
        return difference is not None

    def greet(self, sender: str, receiver: str) -> None:
        link = (sender, receiver)
        if link in self.greeted or link in self.rejected or not Fleet.is_connected(self, *link):
            return
        if sender not in self.flags[receiver] or receiver not in self.flags[sender]:
            return
        if self.has_other_history(self.up[receiver].raft, self.up[sender].raft):
            if not self.second_history.intersection(link):
                raise SafetyError(f"{receiver} rejects the history of {sender}")
            self.rejected.add(link)
            return
        self.up[receiver].raft.members.on_hello(sender, self.flags[sender])
        super().greet(sender, receiver)

    def is_connected(self, one: str, other: str) -> bool:
        return super().is_connected(one, other) and (one, other) in self.greeted

    def crash(self, name: str) -> None:
        super().crash(name)
        self.rejected = {link for link in self.rejected if name not in link}

    def check(self) -> None:
        """The history of a node that has run alone is known to differ."""
        for link in itertools.permutations(self.up, 2):
            self.greet(*link)
        running = self.up
        self.up = {name: running[name] for name in running if name not in self.second_history}
        try:
            Fleet.check(self)
        finally:
            self.up = running

    # --- What the operator does -------------------------------------------------------------------

    def restart(self, name: str, flag: frozenset[str], *, is_empty: bool = False) -> None:
        if name in self.up:
            self.crash(name)
        if is_empty:
            shutil.rmtree(self.directory / name, ignore_errors=True)
        self.flags[name] = flag
        self.names = sorted(self.flags)
        self.start(name)

    def retire_others(self) -> None:
        for name in sorted(self.flags.keys() - self.members):
            if name in self.up:
                self.crash(name)
            shutil.rmtree(self.directory / name, ignore_errors=True)
            del self.flags[name]
        self.names = sorted(self.flags)

    def random_list(self, name: str) -> frozenset[str]:
        others = [machine for machine in MACHINES if machine != name]
        return frozenset({name, *self.rng.sample(others, self.rng.choice([0, 2, 2, 4, 4]))})

    def start_spares(self, flag: frozenset[str]) -> None:
        for name in sorted(flag - self.flags.keys()):
            self.restart(name, flag, is_empty=True)

    def disturb_network(self, restarted: str) -> None:
        """Let a restarted node try to lead, and then split the machines in two groups.

        The worst split is that between the nodes that have its list and all others.
        """
        self.cut = set()
        for _ in range(self.rng.choice([0, 2, 6])):
            self.time_out(restarted)
            self.serve(2)
        alike = {name for name in self.names if self.flags[name] == self.flags[restarted]}
        some = {name for name in self.names if self.rng.random() < 0.5}
        group = self.rng.choice([alike, some])
        links = itertools.permutations(self.names, 2)
        self.cut = {(one, other) for one, other in links if (one in group) != (other in group)}
        self.serve(self.rng.choice([3, 20]))
        for _ in range(self.rng.choice([0, 40])):
            self.step()

    def mistake(self) -> None:
        """A minority gets wrong lists, several in a row, and perhaps empty disks."""
        self.faults["mistakes"] += 1
        victims = self.rng.sample(sorted(self.members), len(self.members) // 2)
        for restart, name in enumerate(victims * 2):
            flag = self.random_list(name)
            # Empty disks that list none of the healthy nodes found a cluster with another id,
            # which these nodes lack. So a disk is lost only with the last list, and a healthy node.
            may_be_empty = restart >= len(victims) and bool(flag & (self.members - set(victims)))
            self.restart(name, flag, is_empty=may_be_empty and self.rng.random() < 0.4)
            self.start_spares(flag)
            self.disturb_network(name)
        self.start_all()
        self.commit()

    def planned_change(self) -> None:
        """Roll out another list, or begin to and take it back."""
        old = new = self.members
        while new == old or not (is_majority(new, old) and is_majority(old, new)):
            new = self.random_list(self.rng.choice(MACHINES))
        self.start_spares(new)
        kept = self.rng.sample(sorted(old & new), len(old & new))
        for name in kept:
            self.restart(name, new)
            self.disturb_network(name)
        if self.rng.random() < 0.7:
            self.faults["changes"] += 1
            self.members = new
            return
        self.faults["changes taken back"] += 1
        for name in kept:
            self.restart(name, old)
            self.disturb_network(name)

    def return_with_second_history(self) -> None:
        """A node has led alone under a release without stored members, and returns."""
        self.faults["second histories"] += 1
        name = self.rng.choice(sorted(self.members))
        self.crash(name)
        self.commit()
        self._lead_alone(name)
        self.second_history = {name}
        self.restart(name, self.members)
        self.commit()
        self.restart(name, self.members, is_empty=True)
        self.second_history = set()

    def _lead_alone(self, name: str) -> None:
        elsewhere = self.directory / "alone"
        elsewhere.mkdir()
        directory = (self.directory / name).rename(elsewhere / "n0")
        (directory / MEMBERS_FILE).unlink()
        alone = FaultyFleet(elsewhere, self.rng.randrange(1000), 1)
        alone.proposed = 1_000_000
        for _ in range(self.rng.choice([1, 2, 3])):  # each start adds a term
            alone.crash("n0")
            alone.start("n0")
            alone.time_out("n0")
            alone.tick(alone.up["n0"])
        alone.serve(2)
        alone.up["n0"].raft.flush_state()
        alone.close()
        directory.rename(self.directory / name)
        elsewhere.rmdir()

    def correct(self) -> None:
        """Give all members the right list. They must store it, and have all commands."""
        self.cut = set()
        for name in sorted(self.members):
            if self.flags[name] != self.members or name not in self.up:
                self.restart(name, self.members)
        self.retire_others()
        for _ in range(20):
            acknowledged = set(self.acknowledged)
            self.commit()
            if all(self._is_complete(name, acknowledged) for name in self.members):
                self.check_histories()
                return
        raise SafetyError(f"not all of {sorted(self.members)} have the members and all commands")

    def _is_complete(self, name: str, acknowledged: set[bytes]) -> bool:
        node = self.up.get(name)
        if node is None or node.raft.role == "joining":
            return False
        has_commands = acknowledged <= set(node.history.entries.values())
        return has_commands and node.raft.members.stored == (self.members,)


def run(directory: Path, seed: int, size: int, kind=RaftNode, fleet_kind=MisconfiguredFleet):
    """Run one schedule. Raises SafetyError, or the exception of a node."""
    fleet = fleet_kind(directory, seed, size, kind)
    events = [fleet.mistake, fleet.planned_change, fleet.return_with_second_history]
    try:
        fleet.correct()
        for event in fleet.rng.choices(events, [2, 3, 1], k=EVENTS):
            event()
            fleet.correct()
    finally:
        fleet.close()
    return fleet
