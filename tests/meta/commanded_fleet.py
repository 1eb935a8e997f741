"""A fleet whose members change by commands, with a fault at a chosen step of the change.

A step is each moment at which a node has stored other lists or another roster. No node ever gets
another --members, new nodes start with --join, and removed nodes keep running. Besides the checks
of every fleet, the service must commit while the new nodes are absent, and the change must end on
all wanted nodes with every acknowledged command.
"""

import itertools
from contextlib import suppress
from pathlib import Path

from meta_service.frames import decode
from meta_service.member_commands import MemberCommand, plan_roster
from meta_service.raft import RaftNode
from meta_service.settings import Member
from mq9.errors import Mq9Error
from tests.meta.faulty_fleet import FaultyFleet
from tests.meta.fleet import Fleet, Running, SafetyError

ADDRESSES = {f"n{number}": Member(f"host{number}", 1, 2) for number in range(9)}
FAULTS = ("crash", "crash of all", "isolation")
ROUNDS_MAX = 150  # of five iterations each
FAULT_ROUNDS = 6


def command_of(add: str = "", remove: str = "") -> MemberCommand:
    return MemberCommand({name: ADDRESSES[name] for name in add.split()}, frozenset(remove.split()))


class CommandedFleet(FaultyFleet):
    """Plays the engine and the transport: it connects the nodes that accept each other."""

    def __init__(self, directory: Path, seed: int, size: int, kind=RaftNode) -> None:
        self.founders = [f"n{number}" for number in range(size)]
        self.steps = 0
        self.fault_step, self.fault = -1, ""
        self._stored = {}
        self._victim = ""
        self._running_before: set[str] = set()
        super().__init__(directory, seed, size, kind)

    # --- What the engine and the transport do -----------------------------------------------------

    def peers_of(self, name: str) -> list[str]:
        return [other for other in self.founders if other != name] if name in self.founders else []

    def start(self, name: str) -> None:
        node = self.up[name] = Running(self, name)
        if name not in self.founders:
            node.raft.admission.may_found = False
        self.names = sorted({*self.names, name})
        self.connect()

    def crash(self, name: str) -> None:
        self.up.pop(name).crash()
        self.connect()

    def is_connected(self, one: str, other: str) -> bool:
        return (one, other) in self.greeted and Fleet.is_connected(self, one, other)

    def connect(self) -> None:
        """Close the connections of nodes that are off or removed, and open the possible ones."""
        for sender, receiver in sorted(self.greeted):
            if not self._accept_each_other(sender, receiver):
                self.greeted.remove((sender, receiver))
                self.network = [each for each in self.network if each[:2] != (sender, receiver)]
                if sender in self.up:
                    self.up[sender].raft.on_disconnected(receiver)
        for link in itertools.permutations(sorted(self.up), 2):
            if link not in self.greeted and link not in self.cut:
                self._dial(*link)

    def _accept_each_other(self, one: str, other: str) -> bool:
        if one not in self.up or other not in self.up:
            return False
        return other in self.up[one].raft.members.peers and one in self.up[other].raft.members.peers

    def _dial(self, sender: str, receiver: str) -> None:
        dialer, listener = self.up[sender].raft, self.up[receiver].raft
        if receiver not in dialer.members.peers:
            return
        if introduction := dialer.members.introduction(ADDRESSES[sender]):
            listener.on_introduction(introduction)
        if sender in listener.members.peers:
            self.greeted.add((sender, receiver))
            listener.members.on_hello(sender, dialer.members.configured)
            listener.on_hello(sender, dialer.admission.is_blank, dialer.progress)
            dialer.on_connected(receiver)

    def order(self, command: MemberCommand, leader: str) -> None:
        """Raises the refusal."""
        raft = self.up[leader].raft
        roster = raft.members.roster
        addresses = roster.addresses if roster else {n: ADDRESSES[n] for n in self.founders}
        planned = plan_roster(command, raft.members, addresses, raft.running_nodes(), raft.log_end)
        if planned is not None:
            raft.order_members(planned)
            self._count_step(leader)

    # --- The schedule -----------------------------------------------------------------------------

    @property
    def leaders_now(self) -> list[str]:
        return [name for name, node in self.up.items() if node.raft.is_leader]

    def serve(self, iterations: int) -> None:
        for iteration in range(iterations):
            if iteration % 5 == 0:
                self.time_out(self.rng.choice(sorted(self.up)))
            self.propose()
            for name in sorted(self.up):
                self._tick(name)
            messages, self.network = self.network, []
            for sender, receiver, body in messages:
                if self.is_connected(sender, receiver) and self.rng.random() < 0.95:
                    self.up[receiver].raft.on_message(sender, decode(body))
                    self._count_step(receiver)
            self.connect()
            Fleet.check(self)

    def _tick(self, name: str) -> None:
        if name in self.up:
            self.up[name].raft._SyncObj__newAppendEntriesTime = 0
            self.tick(self.up[name])
            self._count_step(name)

    def _count_step(self, name: str) -> None:
        members = self.up[name].raft.members
        stored = (members.stored, members.roster)
        if members.roster is None or self._stored.get(name) == stored:
            return
        self._stored[name] = stored
        self.steps += 1
        if self.steps != self.fault_step:
            return
        self._victim = name
        if self.fault == "isolation":
            self.cut = {link for link in itertools.permutations(ADDRESSES, 2) if name in link}
            return
        for each in sorted(self.up) if self.fault == "crash of all" else [name]:
            self.crash(each)
        if self.fault == "crash of all" or not self.up:
            self._end_fault()

    def _end_fault(self) -> None:
        self.cut = set()
        for name in sorted(self._running_before - self.up.keys()):
            self.start(name)
        # A leader that was cut off has stepped down meanwhile. These nodes have no clock for that.
        victim, self._victim = self.up[self._victim].raft, ""
        victim._enter_term(victim.term + victim.is_leader)

    def change(self, command: MemberCommand, wanted: frozenset[str]) -> None:
        """Repeat the command until the change has ended. The new nodes start late."""
        self.commit()
        self.serve(10)
        self._running_before = set(self.up)
        self._repeat(command)
        self._outlast_fault(command)
        self.commit()
        for name in sorted(command.add.keys() - self.up.keys()):
            self.start(name)
        self._running_before |= command.add.keys()
        for _ in range(ROUNDS_MAX):
            self._repeat(command)
            self._outlast_fault(command)
            if self.has_members(wanted):
                return
        states = {name: (n.raft.role, n.raft.members.stored) for name, n in self.up.items()}
        raise SafetyError(f"the change does not end: {states}")

    def _repeat(self, command: MemberCommand) -> None:
        for leader in self.leaders_now:
            with suppress(Mq9Error):  # a new leader does not know yet which nodes run
                if leader in self.leaders_now:
                    self.order(command, leader)
        self.serve(5)

    def _outlast_fault(self, command: MemberCommand) -> None:
        """Let the other nodes continue without the victim for a while, if they can."""
        if self._victim:
            for _ in range(FAULT_ROUNDS):
                self._repeat(command)
            self._end_fault()

    def commit(self) -> None:
        first = self.proposed + 1
        for _ in range(ROUNDS_MAX):
            self.serve(5)
            self._outlast_fault(MemberCommand())
            if any(b"c%d" % each in self.acknowledged for each in range(first, self.proposed + 1)):
                return
        raise SafetyError("no service")

    def has_members(self, wanted: frozenset[str]) -> bool:
        nodes = [self.up[name].raft for name in wanted if name in self.up]
        return all(each.members.stored == (wanted,) and each.role != "joining" for each in nodes)

    def check_result(self, wanted: frozenset[str]) -> None:
        """After a restart of all machines, the wanted nodes serve, and have every command."""
        self.fault_step = -1
        for name in self.names:
            if name in self.up:
                self.crash(name)
        self.start_all()
        acknowledged = set(self.acknowledged)
        for _ in range(20):
            self.commit()
            histories = [set(self.up[name].history.entries.values()) for name in wanted]
            if self.has_members(wanted) and all(acknowledged <= each for each in histories):
                self.check_histories()
                return
        raise SafetyError(f"not all of {sorted(wanted)} have the members and all commands")
