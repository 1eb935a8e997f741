"""The simulated cluster with links that are slow in one direction, and with faults that repeat faster than a copy takes.

Beside the checks of simulation.py, each schedule ends with a move under such faults. It must end in a bounded time, and must not
send much more than the shard contains.

    python -m tests.cluster.slow_links --runs 10000 [--seed 1] [--steps 60]
"""

import sys
from collections.abc import Callable

from google.protobuf.message import Message

from meta_service import rules
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import peer_pb2 as peer
from tests.cluster import simulation
from tests.cluster.simulated_broker import InvariantError, Link
from tests.cluster.simulation import NODES, Simulation

STEPS = 60
SLOW_CHANCE = 0.05  # of a step
SPEEDS = (500, 2000, 20_000)  # bytes per second
MESSAGES = 200  # more in the shard that moves
COPY_S = 20.0  # of this shard without faults
FAULT_S = 4.0  # between two faults
TIME_FACTOR_MAX, BYTES_FACTOR_MAX = 8, 2.0


class LinkSpeeds(Simulation):
    """`speeds` has the directions with a limit, by sender and receiver."""

    def __post_init__(self) -> None:
        self.speeds: dict[tuple[str, str], float] = {}
        self.copied_bytes = 0
        super().__post_init__()

    def sending_s(self, link: Link, message: Message) -> float:
        self.copied_bytes += len(message.rows) if isinstance(message, peer.CopyRows) else 0
        speed = self.speeds.get((link.owner.name, link.node))
        return message.ByteSize() / speed if speed else 0.0

    def end_faults(self) -> None:
        self.speeds.clear()
        super().end_faults()


class SlowLinkSimulation(LinkSpeeds):
    """A simulation whose links become slow at random. Each schedule ends with a move."""

    def step(self) -> None:
        if self.random.random() < SLOW_CHANCE:
            self.count("slow link")
            sender, receiver = self.random.sample(NODES, 2)
            self.speeds[sender, receiver] = self.random.choice(SPEEDS)
        super().step()

    def settle(self) -> None:
        super().settle()
        self.move_during(
            self.random.choice((self.break_links, self.change_leader, self.restart_receiver))
        )
        super().settle()

    # --- Faults that repeat ---------------------------------------------------------------------------------------

    def break_links(self, receiver: str) -> None:
        for key in [key for key in self.links if receiver in key]:
            self.close_link(key)

    def change_leader(self, _: str) -> None:
        slot = self.view.slots[0]
        self.transfer(
            0, self.random.choice([name for name in slot.replicas if name != slot.primary])
        )

    def restart_receiver(self, receiver: str) -> None:
        self.kill(receiver)
        self.start(receiver)

    def fill(self) -> int:
        """Write to slot 0. Returns the size of its shard."""
        slot = self.view.slots[0]
        for _ in range(MESSAGES):
            self.brokers[slot.primary].partitions[0].write()
            self.run(self.now_s + 0.03)
        self.run(self.now_s + 1)
        rows = [
            row for number in shard_of(slot) for row in self._content(slot.primary, number).items()
        ]
        return sum(len(key) + len(value) for (_, key), value in rows)

    def move_during(self, fault: Callable[[str], None]) -> None:
        """Copy the shard of slot 0 to the broker that lacks it."""
        self.count(fault.__name__)
        size_bytes, slot = self.fill(), self.view.slots[0]
        [receiver] = {*NODES} - {*slot.replicas}
        self.speeds = {(name, receiver): size_bytes / COPY_S for name in NODES}
        self.copied_bytes, until_s = 0, self.now_s + TIME_FACTOR_MAX * COPY_S
        move = meta.StartMove(
            slot=0, epoch=slot.epoch, ver=slot.ver, add=[receiver], remove=slot.replicas[-1:]
        )
        self.command(rules.start_move, move)
        self.run(self.now_s + FAULT_S)
        while receiver not in (*self.view.slots[0].isr, *self.view.slots[0].eligible):
            if self.now_s > until_s or self.copied_bytes > BYTES_FACTOR_MAX * size_bytes:
                raise InvariantError(
                    f"a copy of {size_bytes} bytes has not ended after {self.copied_bytes} bytes"
                )
            fault(receiver)
            self.run(self.now_s + FAULT_S)


def run(seed: int, steps: int = STEPS) -> Simulation:
    """Run one schedule. Raises InvariantError."""
    with simulation.small_limits(1):
        return simulation.play(SlowLinkSimulation(seed, width=simulation.width_for(seed)), steps)


if __name__ == "__main__":
    sys.exit(simulation.main(run, STEPS))
