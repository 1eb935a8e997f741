"""`mq9 cluster drain`: marks a broker as leaving, and waits for the moves of its slots.

The meta service moves the slots, also after this command has ended. The command only reads one
view after the other, and gives up with an explanation if an obstacle lasts.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable
from typing import Final, NoReturn

from broker_node.cli.clusters.cluster_session import ClusterSession, change_cluster
from broker_node.cli.clusters.cluster_status import share_fields
from meta_service.api.data_brokers import planned_places
from meta_service.api.placement import places_of
from meta_service.api.summary import Share, shortage, summary
from meta_service.api.v1 import meta_pb2 as meta
from mq9.cli.common import exits, output
from mq9.common.base.clock import Clock, SystemClock
from mq9.errors import UnavailableError

POLL_S: Final = 0.2
PATIENCE_S: Final = 30.0  # An obstacle may end by itself, such as a broker that restarts.
_NOTE_AFTER_S: Final = PATIENCE_S / 10
MOVES_OFF: Final = "automatic moves are off; switch them on with `mq9 cluster rebalance --auto`"


class Drain:
    """The drain of one broker, as one view of the cluster shows it."""

    def __init__(self, view: meta.Delta, node: str) -> None:
        self._view = view
        self.node = node
        self.share = summary(view.config, view.brokers, view.slots).shares.get(node, Share())
        self._running = {broker.id for broker in view.brokers if broker.state != meta.FENCED}
        self._places = {
            name: place for name, place in places_of(view.brokers).items() if name != node
        }
        self._others = self._running.intersection(self._places)  # These brokers can take slots.

    def too_few(self) -> str:
        """Return cause and remedy if too few other brokers exist to replace this one.

        It must then stay a replica. Otherwise the text is empty.
        """
        needed = self._view.config.replication_factor
        count = len(self._others)
        if not self.share.holds or count >= needed:
            return ""
        stopped = ", ".join(sorted(self._places.keys() - self._running))
        remedy = (
            f"Start {stopped}, or add a broker" if stopped else f"Add {needed - count} more first"
        )
        return f"each slot needs {needed} replicas, and the number of other running brokers with storage is {count}. {remedy}"

    @property
    def is_done(self) -> bool:
        """Whether the broker has handed over all that other brokers can take."""
        if self.share.leads:
            return False
        return not self.share.holds or bool(self.too_few())

    def obstacle(self) -> str:
        """Return why the drain needs an operator or a stopped broker, or an empty text."""
        view = self._view
        config = view.config
        own = [slot for slot in view.slots if self.node in (*slot.replicas, *slot.adding)]
        if too_few := self.too_few():
            stuck = self._count_stuck(own)
            return f"no other broker can lead {stuck} slots: {too_few}" if stuck else ""
        if leaderless := sum(slot.primary not in self._running for slot in own):
            return f"{leaderless} of its slots have no running leader; see `mq9 cluster status`"
        if any(map(self._is_being_rebuilt, own)):
            return ""
        is_moving = any(slot.adding or slot.removing for slot in own)
        if is_moving and not shortage(config, view.brokers, own):
            return ""
        if not config.rebalance:
            return MOVES_OFF
        if stopped := self._awaited(own):
            return (
                f"its slots wait for {', '.join(stopped)}; start these brokers, or drain them too"
            )
        return shortage(config, view.brokers, view.slots)

    def _is_being_rebuilt(self, slot: meta.Slot) -> bool:
        """Whether a copy replaces a stopped replica. It continues with too few replicas in sync."""
        copying = set(slot.adding).difference(slot.isr)
        replaces_stopped = not self._running.issuperset(slot.removing)
        return replaces_stopped and bool(copying) and copying <= self._running

    def _count_stuck(self, own: list[meta.Slot]) -> int:
        """How many slots the broker leads that no other broker has, or will get."""
        can_copy = bool(self._others) and self._view.config.rebalance and self.node in self._running
        if can_copy:
            return 0
        led = (slot for slot in own if slot.primary == self.node)
        return sum(self._others.isdisjoint((*slot.replicas, *slot.adding)) for slot in led)

    def _awaited(self, own: list[meta.Slot]) -> list[str]:
        """The stopped brokers that could take one of these slots.

        None counts while the cluster copies a slot.
        """
        if any(slot.adding for slot in self._view.slots):
            return []
        planned = planned_places(self._view.brokers, self._view.slots)
        stopped = planned.keys() - self._running - {self.node}
        return sorted(name for name in stopped if any(name not in slot.replicas for slot in own))


async def wait_for_end(
    read: Callable[[], Awaitable[meta.Delta]], node: str, clock: Clock
) -> tuple[Drain, str]:
    """Wait until the drain ends or is stuck, and return its last state and its obstacle, if any.

    `read` returns the next view.
    """
    progress_s = clock.monotonic_s()  # When the drain last advanced, or had no obstacle.
    share = None
    has_noted = False
    while True:
        drain = Drain(await _read_patiently(read, clock), node)
        if drain.is_done:
            return drain, ""
        obstacle = drain.obstacle()
        if not obstacle or drain.share != share:
            progress_s = clock.monotonic_s()
            share = drain.share
        stuck_s = clock.monotonic_s() - progress_s
        if obstacle == MOVES_OFF or stuck_s >= PATIENCE_S:
            return drain, obstacle
        if obstacle and not has_noted and stuck_s >= _NOTE_AFTER_S:
            output.note(f"waiting: {obstacle}")
            has_noted = True


async def _read_patiently(read: Callable[[], Awaitable[meta.Delta]], clock: Clock) -> meta.Delta:
    """Read the next view, with retries, because a drain outlasts an election of the meta nodes."""
    end_s = clock.monotonic_s() + PATIENCE_S
    while True:
        try:
            return await read()
        except UnavailableError:
            if clock.monotonic_s() >= end_s:
                raise


async def run(
    session: ClusterSession, node: str, *, cancel: bool, wait: bool, strict: bool
) -> None:
    """Run the command. Exits with 1 if the drain cannot end."""
    async with session.client() as client:

        async def next_view() -> meta.Delta:
            await asyncio.sleep(POLL_S)
            return await client.view()

        if strict and not cancel:
            too_few = Drain(await client.view(), node).too_few()
            if too_few:
                _fail(
                    f"{node} cannot be drained: {too_few}. Nothing has changed. To move only its leadership, add --keep-replicas"
                )
        await change_cluster(client, drain={"node": node, "cancel": cancel})
        if wait and not cancel:
            drain, obstacle = await wait_for_end(next_view, node, SystemClock())
        else:
            drain = Drain(await client.view(), node)
            obstacle = ""
    share = drain.share
    undo = f"`mq9 cluster drain {node} --cancel`"
    if strict and not cancel:  # Another broker can have stopped meanwhile.
        obstacle = obstacle or drain.too_few()
    if obstacle:
        _fail(
            f"{node} still holds {share.holds} slots: {obstacle}. The drain continues after that, or ends with {undo}"
        )
    state = "stays" if cancel else _state_text(drain)
    text = f"{node} {state}; it leads {share.leads} slots and holds {share.holds}"
    output.result({"node": node, **share_fields(share)}, text, as_json=session.json)
    if not cancel and (too_few := drain.too_few()):
        output.note(
            f"warning: do not remove {node}, which keeps its replicas: {too_few}, or end the drain with {undo}"
        )


def _state_text(drain: Drain) -> str:
    if not drain.share.holds:
        return "is drained"
    return "leads nothing" if drain.is_done else "is being drained"


def _fail(text: str) -> NoReturn:
    output.note(f"error: {text}")
    sys.exit(exits.FAILED)
