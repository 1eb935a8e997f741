"""Builds commands of the meta service, and applies them to a view or to a state machine."""

import random
from collections.abc import Callable
from pathlib import Path

from meta_service import rules
from meta_service.api.v1 import meta_pb2 as meta
from meta_service.api.v1 import raft_pb2 as pb
from meta_service.change import Change, View, check
from meta_service.disk import Disk
from meta_service.journal import LmdbJournal
from meta_service.snapshot import state_rows
from meta_service.state import COMMAND_VERSION, State, StateUpdate
from mq9.common.config.features import FEATURE_LEVEL

BROKERS = ("a", "b", "c", "d")


class StoredStateMachine:
    """A state machine with its own disk and journal."""

    def __init__(self, directory: Path) -> None:
        self.disk = Disk(directory, sync=False)
        self.changes: list[StateUpdate] = []
        self.state = State(self.disk, self.changes.append)
        self.journal = LmdbJournal(self.disk, self.state.save)

    def do(self, **fields: object) -> pb.CommandResult:
        return self.raw(pb.MetaCommand(version=COMMAND_VERSION, **fields).SerializeToString())  # type: ignore[arg-type]  # any field

    def raw(self, command: bytes) -> pb.CommandResult:
        index = self.journal.last_index + 1
        self.journal.add(b"\0" + command, index, 1)
        return self.state.apply(index, command)

    def slot(self, number: int) -> meta.Slot:
        return self.state.view.slots[number]

    def flush(self) -> None:
        self.journal.flush(force=True)

    def dump(self) -> list[tuple[int, bytes, bytes]]:
        """Every row of the state, byte for byte."""
        self.flush()
        with self.disk.snapshot() as snapshot:
            return list(state_rows(snapshot))


def register(name: str, **more: object) -> meta.RegisterRequest:
    """The request with which a broker of this name registers."""
    fields = {
        "node": name,
        "disk_id": name.encode(),
        "peer_address": f"{name}:1",
        "client_address": f"{name}:2",
        **more,
    }
    return meta.RegisterRequest(**fields)  # type: ignore[arg-type]  # any field


def _random_isr_change(
    rng: random.Random, view: View, place: dict[str, int], members: list[str]
) -> meta.IsrChange:
    incarnations = [
        view.brokers[each].incarnation if each in view.brokers else 0 for each in members
    ]
    return meta.IsrChange(
        **place,
        isr=members,
        incarnations=incarnations,
        eligible=rng.sample(BROKERS, rng.random() < 0.2),
    )


def _random_floors(rng: random.Random, slot: meta.Slot) -> meta.SlotFloors:
    floors = meta.SlotFloors(
        slot=slot.slot, epoch=slot.epoch, forget=[rng.randrange(9)] if rng.random() < 0.1 else []
    )
    for _ in range(rng.randint(0, 4)):
        floors.floors.add(
            mailbox=rng.randrange(9),
            consumer=rng.randrange(3),
            tier=rng.randrange(3),
            floor=rng.randrange(1000),
        )
    return floors


def _random_positions(rng: random.Random, view: View) -> list[meta.SlotPosition]:
    waited_ms = rng.randrange(30_000)
    return [
        meta.SlotPosition(
            slot=each.slot,
            epoch=each.epoch,
            position={"offset": rng.randrange(3)},
            waited_ms=waited_ms,
        )
        for each in view.slots.values()
    ]


def random_command(rng: random.Random, view: View) -> pb.MetaCommand:
    """A random command of a broker, an operator or a leader, valid or not."""
    name = rng.choice(BROKERS)
    slot = view.slots.get(rng.randrange(5)) or meta.Slot(slot=rng.randrange(5))
    place = {
        "slot": slot.slot,
        "epoch": slot.epoch - (rng.random() < 0.1 and slot.epoch > 0),
        "ver": slot.ver,
    }
    broker = view.brokers.get(name) or meta.Broker(id=name)
    members = rng.sample(BROKERS, rng.randint(1, 3))
    isr = _random_isr_change(rng, view, place, members)
    primary = view.brokers.get(slot.primary, broker)
    floors = _random_floors(rng, slot)
    disk = name.encode() + (b"new%d" % rng.randrange(3) if rng.random() < 0.2 else b"")
    # the cluster is upgraded at some time
    level = FEATURE_LEVEL if view.config.feature_level or rng.random() < 0.5 else 0
    positions = _random_positions(rng, view)
    choices: list[dict[str, object]] = [
        {
            "register": register(
                name, disk_id=disk, feature_level=level, has_lost_data=rng.random() < 0.1
            )
        },
        {
            "positions": meta.PositionsRequest(
                node=name, incarnation=broker.incarnation, slots=positions
            )
        },
        {"fence": pb.Fence(node=name, incarnation=broker.incarnation)},
        {
            "depose": pb.Depose(
                node=name, incarnation=broker.incarnation, hold_ms=rng.randrange(3) * 1000
            )
        },
        {
            "alter_isr": meta.AlterIsrRequest(
                node=primary.id, incarnation=primary.incarnation, changes=[isr]
            )
        },
        {"elect": pb.Elect(**place, hold_ms=rng.randrange(100))},
        {"transfer": meta.TransferPrimary(**place, to=name)},
        {
            "start_move": meta.StartMove(
                **place, add=rng.sample(BROKERS, rng.randint(0, 1)), remove=rng.sample(BROKERS, 1)
            )
        },
        {"finish_move": meta.FinishMove(**place)},
        {"cancel_move": meta.CancelMove(**place)},
        {"unclean_elect": meta.UncleanElect(**place, to=name)},
        {"drain": meta.Drain(node=name, cancel=rng.random() < 0.6)},
        {"configure": meta.Configure(min_in_sync=rng.randint(0, 3))},
        {"offsets": meta.CommitOffsetsRequest(slots=[floors])},
        {"assign": pb.Assign(assignments=[pb.Assignment(**place, replicas=members)])},
        {"forget": meta.ForgetBroker(node=name)},
        {"barrier": pb.Barrier()},
    ]
    command = pb.MetaCommand(
        version=COMMAND_VERSION, now_ms=rng.getrandbits(40), **rng.choice(choices)
    )  # type: ignore[arg-type]
    if rng.random() < 0.3:
        command.client, command.seq = rng.choice("xyz"), rng.randrange(40)
    return command


class CommandedView:
    """A view of the cluster, and the commands that change it."""

    def __init__(self, brokers: int = 3, slots: int = 1, zones: int = 0) -> None:
        self.view = View()
        self.rev = 0
        self.run(
            rules.bootstrap,
            pb.Found(cluster_id=b"id", slots=slots, replication_factor=3, min_in_sync=2),
        )
        for number in range(brokers):
            zone = f"z{number % zones}" if zones else ""
            self.run(rules.register, register("abcdefghij"[number], zone=zone))

    def run[T](self, rule: Callable[[Change, T], pb.CommandResult], op: T) -> pb.CommandResult:
        self.rev += 1
        change = Change(self.view, self.rev)
        result = rule(change, op)
        check(change)
        self.view.config = change.config_after or self.view.config
        self.view.brokers.update(change.brokers)
        self.view.slots.update(change.slots)
        self.view.marks.update(change.marks)
        for name in change.forgotten:
            del self.view.brokers[name]
        return result

    def assign(self, *replicas: str, slot: int = 0) -> None:
        each = pb.Assignment(slot=slot, epoch=0, ver=self.slot(slot).ver, replicas=replicas)
        self.run(rules.assign, pb.Assign(assignments=[each]))

    def slot(self, number: int = 0) -> meta.Slot:
        return self.view.slots[number]

    def version(self, number: int = 0) -> dict[str, int]:
        slot = self.slot(number)
        return {"slot": slot.slot, "epoch": slot.epoch, "ver": slot.ver}

    def incarnation(self, name: str) -> int:
        return self.view.brokers[name].incarnation

    def fence(self, name: str) -> None:
        self.run(rules.fence, pb.Fence(node=name, incarnation=self.incarnation(name)))

    def alter(self, node: str, *isr: str, **more: object) -> meta.SlotResult:
        fields = {
            **self.version(),
            "isr": isr,
            "incarnations": [self.incarnation(name) for name in isr],
            **more,
        }
        change = meta.IsrChange(**fields)  # type: ignore[arg-type]  # any field
        request = meta.AlterIsrRequest(
            node=node, incarnation=self.incarnation(node), changes=[change]
        )
        return self.run(rules.alter_isr, request).slots[0]
