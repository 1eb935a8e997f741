"""Steps for tests on a `Simulation`: begin and finish the move of a replica."""

from collections.abc import Callable

import pytest

from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from tests.cluster import simulation

Mutant = Callable[[pytest.MonkeyPatch], None]


def move(world: simulation.Simulation, *, add: str, remove: str) -> None:
    """Begin to move the replica of slot 0 from the broker `remove` to the broker `add`."""
    slot = world.view.slots[0]
    op = meta.StartMove(slot=0, epoch=slot.epoch, ver=slot.ver, add=[add], remove=[remove])
    assert world.command(rules.start_move, op).outcome == meta.OK


def finish_move(world: simulation.Simulation) -> None:
    """Finish the move when the new replica is in sync."""
    while set(world.view.slots[0].adding) - set(world.view.slots[0].isr):
        world.run(world.now_s + 0.1)
    slot = world.view.slots[0]
    assert (
        world.command(
            rules.finish_move, meta.FinishMove(slot=0, epoch=slot.epoch, ver=slot.ver)
        ).outcome
        == meta.OK
    )
