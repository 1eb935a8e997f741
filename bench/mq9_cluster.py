"""Meta nodes and brokers as processes: every mailbox has three replicas, two of them at least in sync, or only one."""

import asyncio
import itertools
import signal
import subprocess
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any, Final

from bench.broker import LoadFailed
from bench.systems import PLACES, READY_S, Box, ask, attempts, create_all
from broker_node.cli.clusters import local_cluster
from broker_node.maintenance import cluster_files
from broker_node.storage.layout import slot_of
from meta_service.api.client import Access, MetaClient
from meta_service.api.placement import places_of
from meta_service.api.shard_plan import plan_shards
from meta_service.api.shards import shard_of
from meta_service.api.v1 import meta_pb2 as meta
from mq9.common.config import settings
from tests.support.process import Process

PLACED_S: Final = 300.0
# No embedding model, which would load during the first measurements. Short delays when a broker stops.
VALUES: Final = {"embedding": "none", "lame_duck_grace_s": "0.05", "lame_duck_close_s": "0.05"}


def add_mailboxes(ports: list[int], name: str, count: int) -> None:
    create_all(
        ports[0],
        (("$mq9.AI.MAILBOX.CREATE", {"name": f"{name}.{number}"}) for number in range(count)),
    )


class Mq9Cluster:
    """mq9 as a `System`."""

    name = "mq9"
    id_header = "mq9-msg-id"

    def __init__(
        self,
        directory: Path,
        stack: ExitStack,
        *,
        brokers: int = 3,
        replicas: int = 3,
        slots: int = 256,
        broker_flags: dict[str, list[str]] | None = None,
    ) -> None:
        """Start it, with as many meta nodes as replicas; the stack stops it."""
        self._numbers = itertools.count(1)
        self._replicas = replicas
        self._files = cluster_files.prepare(directory, brokers=brokers, metas=replicas, port=0)
        flags = [
            "--slots",
            str(slots),
            "--replication-factor",
            str(replicas),
            "--min-in-sync",
            str(min(2, replicas)),
        ]
        self._metas = processes_of(local_cluster.meta_plans(self._files, flags))
        self._brokers = processes_of(local_cluster.broker_plans(self._files, flags=broker_flags))
        stack.callback(self._stop)
        for processes in (self._metas, self._brokers):
            start_all(processes)
        self.wait_in_sync()
        self.wait_until_placed()

    # --- System ---------------------------------------------------------------------------------------------------------

    def pids(self) -> list[int]:
        processes = itertools.chain(self._metas.values(), self._brokers.values())
        return [process.pid for process in processes if process.running]

    def boxes(self, count: int) -> list[Box]:
        leaders = self.leaders()
        nodes = sorted(set(leaders.values()))
        made = []
        for number in range(count):
            led = {
                slot
                for slot, leader in leaders.items()
                if count == 1 or leader == nodes[number % len(nodes)]
            }
            made.append(self._make(led, leaders))
        return made

    def box_of_each_slot(self) -> list[Box]:
        """New mailboxes, one on each slot."""
        leaders = self.leaders()
        return [self._make({slot}, leaders) for slot in leaders]

    def add_mailboxes(self, name: str, count: int, readers: str = "") -> None:
        """NAME.0, NAME.1, ... Their readers need no preparation."""
        add_mailboxes(self.ports, name, count)

    def add_readers(self, boxes: list[Box]) -> list[Box]:
        """A consumer group needs no preparation. The leaders may have changed."""
        return self.placed(boxes)

    def drop(self, boxes: list[Box]) -> None:
        for box in boxes:
            self._must(box, f"$mq9.AI.MAILBOX.REMOVE.{box.name}", {})

    def send_arguments(self, boxes: list[Box]) -> tuple[str, str]:
        return ",".join(f"$mq9.AI.MSG.SEND.{box.name}" for box in boxes), '"error":""'

    def pull_arguments(self, boxes: list[Box]) -> tuple[str, str]:
        return "mq9", ",".join(box.name for box in boxes)

    # --- Nodes ----------------------------------------------------------------------------------------------------------

    @property
    def names(self) -> list[str]:
        """The brokers."""
        return list(self._brokers)

    @property
    def ports(self) -> list[int]:
        """Where clients connect to the brokers."""
        return [self._files.brokers[name]["client"] for name in self._brokers]

    @property
    def monitor_ports(self) -> list[int]:
        """Where the brokers serve their monitoring pages, in the order of `ports`."""
        return [self._files.brokers[name]["monitor"] for name in self._brokers]

    def stored_bytes(self, name: str) -> int:
        """What the data directory of a broker takes of the disk."""
        return 512 * sum(
            path.stat().st_blocks for path in (self._files.root / name).rglob("*") if path.is_file()
        )

    def pid(self, name: str) -> int:
        """The process of a broker."""
        return self._brokers[name].pid

    def stop(self, name: str) -> None:
        """SIGTERM to a broker: it hands over what it leads."""
        self._brokers[name].stop()

    def kill(self, name: str) -> None:
        """SIGKILL to a broker."""
        self._brokers[name].kill()

    def start(self, name: str) -> None:
        """Start it again, and wait until it is ready."""
        self._brokers[name].spawn()
        _wait_ready(self._brokers[name])

    # --- What meta says -------------------------------------------------------------------------------------------------

    def view(self) -> meta.Delta:
        """Brokers and slots as they are now."""
        return asyncio.run(self.read_view())

    async def read_view(self) -> meta.Delta:
        """`view` for a running event loop."""
        async with MetaClient(
            self._files.meta_addresses, Access(self._files.secret("token")), deadline_s=READY_S
        ) as client:
            return await client.view()

    def lacking(self, name: str = "") -> int:
        """Slots that are not led or lack an in-sync replica: the one on broker `name`, or any."""
        view = self.view()
        whole = [
            slot
            for slot in view.slots
            if slot.primary and (name in slot.isr if name else len(slot.isr) == self._replicas)
        ]
        return max(1, len(view.slots)) - len(whole)

    def wait_in_sync(self, deadline_s: float = READY_S) -> None:
        """Wait until every slot is led and has all replicas in sync."""
        for _ in attempts("every slot to be led and in sync", deadline_s):
            if not self.lacking():
                return

    def wait_until_placed(self) -> None:
        """Without replicas, the first broker that registers can get all slots, and then some of them move for a minute."""
        for _ in attempts("all slots to be in their places", PLACED_S):
            state = self.view()
            if is_placed(state.config, state.brokers, state.slots):
                return

    def leaders(self) -> dict[int, str]:
        """The leader of each slot. Waits until all slots have one."""
        for _ in attempts("every slot to be led"):
            view = self.view()
            if view.slots and all(slot.primary for slot in view.slots):
                return {slot.slot: slot.primary for slot in view.slots}
        raise AssertionError  # `attempts` ends with an exception

    def placed(self, boxes: list[Box]) -> list[Box]:
        """The same boxes with the ports of now."""
        leaders = self.leaders()
        return [
            Box(box.name, self._ports(leaders[slot_of(box.name.encode(), len(leaders))]))
            for box in boxes
        ]

    # --- Inside ---------------------------------------------------------------------------------------------------------

    def _make(self, slots: set[int], leaders: dict[int, str]) -> Box:
        """A new mailbox on one of these slots."""
        names = (f"box{number}" for number in self._numbers)
        name, slot = next(
            (name, slot)
            for name in names
            if (slot := slot_of(name.encode(), len(leaders))) in slots
        )
        box = Box(name, self._ports(leaders[slot]))
        self._must(box, "$mq9.AI.MAILBOX.CREATE", {"name": name})
        return box

    def _ports(self, leader: str) -> dict[str, int]:
        others = [
            name for name, process in self._brokers.items() if name != leader and process.running
        ]
        nodes = (leader, others[0])
        return dict(
            zip(PLACES, (self._files.brokers[name]["client"] for name in nodes), strict=True)
        )

    def _must(self, box: Box, subject: str, body: dict[str, Any]) -> None:
        reply = ask(box.ports["leader"], subject, body)
        if reply is None or reply.get("error"):
            raise LoadFailed(f"mq9: {subject} {body}: {reply or 'no answer'}")

    def _stop(self) -> None:
        """Brokers first: they hand over what they lead, and need the meta service for that."""
        for processes in (self._brokers, self._metas):
            running = [process for process in processes.values() if process.running]
            for process in running:
                process.signal(signal.SIGTERM)
            for process in running:
                try:
                    process.stop()
                except subprocess.TimeoutExpired:
                    continue  # it was killed


def is_placed(
    config: meta.ClusterConfig, brokers: Iterable[meta.Broker], slots: Collection[meta.Slot]
) -> bool:
    """Whether the meta service has nothing to move, to hand over, to split or to merge."""
    targets = plan_shards(config, places_of(brokers), slots).targets
    return all(
        (shard_of(slot), slot.primary, {*slot.isr})
        == (target.slots, target.replicas[0], {*target.replicas})
        for slot in slots
        for target in [targets[slot.slot]]
    )


def processes_of(plans: list[local_cluster.ProcessPlan]) -> dict[str, Process]:
    """Their processes, not started."""
    values = {settings.env(name): value for name, value in VALUES.items()}
    return {
        plan.name: Process(plan.command, plan.log, {**plan.environ, **values}) for plan in plans
    }


def start_all(processes: dict[str, Process]) -> None:
    """Start them at once, and wait until each is ready."""
    for process in processes.values():
        process.spawn()
    for process in processes.values():
        _wait_ready(process)


def _wait_ready(process: Process) -> None:
    """Wait for the ready line; from then on its output is thrown away."""
    while " ready " not in process.read_line(READY_S):
        pass
    process.drain_output()
