"""Exchanges the status of this broker (a `Standing`) with the other brokers.

A status says whether the lease is valid and how far the broker has come in stopping. It also has
the backlog, the free disk space, and the addresses of the other listeners.

A broker sends its status when a link opens and when the status changes. Messages on a link keep
their order. So a broker that receives a status has also received everything that was sent before.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from broker_node.mailbox.disk_space import DiskReport
from broker_node.mailbox.reports.lag_reporter import Backlog
from meta_service.api.v1.peer_pb2 import ENOUGH_ROOM, Room, Standing

if TYPE_CHECKING:
    from broker_node.cluster.transport.link import BrokerLink
    from mq9.common.base.clock import Clock

log = logging.getLogger("mq9.cluster")

PEERS_WAIT_S: Final = 5.0  # how long a broker that stops waits for others that stop too
POLL_S: Final = 0.01


class PeerStatuses:
    """Sends the status of this broker. `received` has the newest status from each link."""

    def __init__(self, lease_holds: Callable[[], bool], clock: Clock) -> None:
        self._lease_holds = lease_holds
        self._clock = clock
        self._stage = Standing.SERVES
        self._is_stopping = False
        self._backlog = b""
        self._space_level = ENOUGH_ROOM
        self._disk = DiskReport()
        self._had_lease = False  # at the last `broadcast`
        # By field of `Standing`. All addresses are set before the first link opens.
        self.addresses: dict[str, Any] = {}
        self.websocket_address = ""
        self.moment = b""  # of the backup, if this is the first start after a restore
        self._reported_moments: set[str] = set()  # the brokers whose other moment is in the log
        self.received: dict[BrokerLink, Standing] = {}
        # The links to brokers that serve nothing any more, and will close their links soon.
        self.settled: set[BrokerLink] = set()

    def on_link_up(self, link: BrokerLink) -> None:
        """Send the status over a new link, whichever broker has opened it."""
        self.received[link] = Standing()
        self._send(link)

    def on_link_down(self, link: BrokerLink) -> None:
        self.received.pop(link, None)
        self.settled.discard(link)

    def on_standings(self, link: BrokerLink, standings: Iterable[Standing]) -> None:
        """Record the statuses that another broker has sent."""
        for standing in standings:
            if link in self.received:
                self.received[link] = standing
                if standing.stage == Standing.SETTLED:
                    self.settled.add(link)
            self._check_moment(link.node, standing.moment)

    def _check_moment(self, node: str, moment: bytes) -> None:
        """Log an error, once, if another broker was restored from a backup of another moment."""
        are_both_restored = bool(self.moment and moment)
        if not are_both_restored or moment == self.moment or node in self._reported_moments:
            return
        self._reported_moments.add(node)
        log.error(
            "%s and this broker were restored from backups of different moments: "
            "messages between slots can be lost or doubled. "
            "Restore all directories from one `mq9 cluster backup`",
            node,
        )

    def broadcast(self) -> None:
        """Send the present status over all links."""
        self._had_lease = self._lease_holds()
        for link in self.received:
            self._send(link)

    def _send(self, link: BrokerLink) -> None:
        status = Standing(
            lease=self._lease_holds(),
            stage=self._stage,
            backlog=self._backlog,
            is_stopping=self._is_stopping,
            websocket_address=self.websocket_address,
            moment=self.moment,
            room=self._space_level,
            disk=msgspec.msgpack.encode(self._disk),
            **self.addresses,
        )
        link.send("standings", status)

    def set_space_level(self, space_level: Room, disk: DiskReport) -> None:
        """Send the free disk space of this broker and its report, if one of them has changed."""
        if (space_level, disk) != (self._space_level, self._disk):
            self._space_level, self._disk = space_level, disk
            self.broadcast()

    def disk_reports(self) -> dict[str, DiskReport]:
        """Return the disk report of each connected broker."""
        return {link.node: _disk_report(status) for link, status in self.received.items()}

    def update(self) -> None:
        """Send the status if the state of the lease has changed."""
        if self._lease_holds() != self._had_lease:
            self.broadcast()

    def addresses_in(self, field: str) -> dict[str, str]:
        """Return the addresses of the other brokers in a field of `Standing`, by name."""
        return {
            link.node: address
            for link, status in self.received.items()
            if (address := getattr(status, field))
        }

    def websocket_addresses(self) -> dict[str, str]:
        """Return the addresses of the other brokers for WebSocket clients, by name."""
        return self.addresses_in("websocket_address")

    # --- Monitoring -------------------------------------------------------------------------------

    def set_backlog(self, backlog: Backlog) -> None:
        """Send the backlog of this broker, if it has changed."""
        encoded = msgspec.msgpack.encode(backlog)
        if encoded != self._backlog:
            self._backlog = encoded
            self.broadcast()

    def backlogs(self) -> list[Backlog]:
        """Return the backlog of each other broker: once, although there can be two links to it."""
        found = {
            link.node: standing.backlog
            for link, standing in self.received.items()
            if standing.backlog
        }
        return [msgspec.msgpack.decode(each, type=Backlog) for each in found.values()]

    # --- Stopping together ------------------------------------------------------------------------

    def set_stopping(self) -> None:
        """Announce that this broker accepts no new clients."""
        self._is_stopping = True
        self.broadcast()

    def accepts_clients(self) -> bool:
        """Return whether any other broker accepts clients."""
        return any(
            each.lease and not each.is_stopping and each.stage == Standing.SERVES
            for each in self.received.values()
        )

    def set_stage(self, stage: Standing.Stage) -> None:
        """Announce that this broker has reached a stage of stopping."""
        self._stage = stage
        self.broadcast()

    async def wait_for_peers(self, stage: Standing.Stage) -> None:
        """Wait until all other stopping brokers have reached a stage, at most for PEERS_WAIT_S."""
        until_s = self._clock.monotonic_s() + PEERS_WAIT_S
        while any(Standing.SERVES < each.stage < stage for each in self.received.values()):
            if self._clock.monotonic_s() >= until_s:
                return
            await asyncio.sleep(POLL_S)


def _disk_report(status: Standing) -> DiskReport:
    """Return the disk report in a status. A new link has none until its first status arrives."""
    return msgspec.msgpack.decode(status.disk, type=DiskReport) if status.disk else DiskReport()
