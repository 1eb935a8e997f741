"""Programs that tests of the meta service run as processes: python -m tests.meta.programs NAME ARGUMENTS

storm DIR COUNT NODES [nosync | hasty]
    Runs NODES meta nodes in one process, with data in DIR/n0, DIR/n1, ... Commits COUNT floors one after
    another, and writes `ack N` when floor N is acknowledged. Shortens the journals often. With `hasty`, the
    nodes acknowledge entries before they are on disk.
check NODES
    Each line of input names such a directory after a power cut. The output is `ok N` if the floors 1 to N
    survive with every possible leader, or `refused TEXT` if a node cannot start.
"""

import itertools
import os
import socket
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.contracts import Tuning
from meta_service.disk import Disk
from meta_service.engine import ClusterDefaults, Engine, EngineOptions, NotLeader, OutcomeUnknown
from meta_service.journal import LmdbJournal
from meta_service.offsets import floors
from meta_service.raft import REGULAR, RaftNode
from meta_service.state import State, StateUpdate
from meta_service.transport import Identity
from mq9.errors import Mq9Error

SLOTS = 4
TUNING = Tuning(log_entries_max=120, log_entries_kept=20)
FOLLOWER = replace(TUNING, election_min_s=100.0, election_max_s=101.0)
# of such a follower: also on a busy machine, the roles must stay
LEADER = replace(TUNING, step_down_s=100.0)


class _Quiet:
    """The events of an engine without an API."""

    def on_change(self, change: StateUpdate) -> None:
        return

    def on_role_changed(self, is_leader: bool) -> None:
        return

    def on_barrier(self, rev: int, proposed_s: float) -> None:
        return

    def on_failure(self) -> None:
        return


QUIET = _Quiet()


def say(text: str) -> None:
    os.write(1, text.encode() + b"\n")


class HastyRaft(RaftNode):
    """Replies first, and syncs a few iterations later."""

    iterations = 0

    def _flush_and_reply(self) -> None:
        replies, self._replies = self._replies, []
        for node, message in replies:
            self._link.send(node.id, message)
        self.iterations += 1
        if self.iterations % 8 == 0:
            self.journal.flush()


def run_engines(directory: Path, nodes: int, *options: str, follower: str = "") -> list[Engine]:
    """`follower`: a node that starts no elections."""
    sockets = [socket.socket() for _ in range(nodes)]
    for each in sockets:
        each.bind(("127.0.0.1", 0))
    addresses = {f"n{i}": ("127.0.0.1", each.getsockname()[1]) for i, each in enumerate(sockets)}
    engines = []
    for each in sockets:
        each.close()
    for name, (_, port) in addresses.items():
        tuning = FOLLOWER if name == follower else LEADER if follower else TUNING
        engine_options = EngineOptions(
            identity=Identity(name, "storm", b"secret"),
            peers={other: address for other, address in addresses.items() if other != name},
            directory=directory / name,
            port=port if nodes > 1 else 0,  # on a known port, a sole node first listens for peers
            tuning=tuning,
            barrier_s=0.05,
            sync="nosync" not in options,
            defaults=ClusterDefaults(SLOTS, 1, 1),
        )
        engines.append(Engine(engine_options, QUIET))
        if "hasty" in options:
            engines[-1].raft.__class__ = HastyRaft
        engines[-1].start()
    return engines


def commit(
    engines: list[Engine], command: pb.MetaCommand, deadline_s: float = 60.0
) -> pb.CommandResult:
    """Try the engines one after another until the leader has committed the command."""
    end_s = time.monotonic() + deadline_s
    for engine in itertools.cycle(engines):
        try:
            return engine.propose(command).result(1.0)
        except NotLeader, OutcomeUnknown, TimeoutError:
            if time.monotonic() > end_s:
                raise
    raise AssertionError("there are no engines")


def storm(directory: str, count: str, nodes: str, *options: str) -> None:
    Path(directory).mkdir(parents=True)
    engines = run_engines(Path(directory), int(nodes), *options)
    while not any(engine.state.view.is_bootstrapped for engine in engines):
        commit(engines, pb.MetaCommand(barrier=pb.Barrier()))
    commit(
        engines,
        pb.MetaCommand(
            register=meta.RegisterRequest(
                node="b", disk_id=b"d", peer_address="p", client_address="c"
            )
        ),
    )
    assigned = [pb.Assignment(slot=slot, epoch=0, ver=1, replicas=["b"]) for slot in range(SLOTS)]
    assert (
        commit(engines, pb.MetaCommand(assign=pb.Assign(assignments=assigned))).outcome == meta.OK
    )
    for number in range(1, int(count) + 1):
        slot = meta.SlotFloors(slot=number % SLOTS, epoch=1)
        slot.floors.add(mailbox=number, consumer=1, tier=1, floor=number)
        result = commit(engines, pb.MetaCommand(offsets=meta.CommitOffsetsRequest(slots=[slot])))
        assert result.outcome == meta.OK
        assert not result.stale_slots
        say(f"ack {number}")
    for engine in engines:
        engine.stop()


def survivors(directory: Path) -> tuple[tuple[int, int], set[int]]:
    """(last term, last index) of the log of a node, and the floors that it would have if it led and committed
    the whole log."""
    disk = Disk(directory)
    try:
        state, journal = State(disk), LmdbJournal(disk)
        with disk.snapshot() as snapshot:
            stored = {floor.floor for slot in range(SLOTS) for floor in floors(snapshot, slot)}
        for command, index, _ in journal[:]:
            if index > state.applied and command[:1] == REGULAR:
                for slot in pb.MetaCommand.FromString(command[1:]).offsets.slots:
                    stored.update(floor.floor for floor in slot.floors)
        return (journal.last_term, journal.last_index), stored
    finally:
        disk.close()


def check(nodes: str) -> None:
    majority = int(nodes) // 2 + 1
    for line in sys.stdin:
        directory = Path(line.strip())
        try:
            all_nodes = [survivors(directory / f"n{number}") for number in range(int(nodes))]
        except Mq9Error as failure:
            say(f"refused {failure.text}")
            continue
        # Each majority elects one of its nodes with the longest log of the latest term.
        leaders = [
            max(group, key=lambda node: node[0])
            for group in itertools.combinations(all_nodes, majority)
        ]
        kept = set.intersection(*[found for _, found in leaders])
        say(f"ok {next(number for number in itertools.count() if number + 1 not in kept)}")


if __name__ == "__main__":
    programs: dict[str, Callable[..., None]] = {each.__name__: each for each in (storm, check)}
    programs[sys.argv[1]](*sys.argv[2:])
