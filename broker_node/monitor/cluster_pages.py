"""The monitoring pages about all brokers of a cluster. A single broker is a cluster of one.

A broker with a monitoring port asks all brokers for their state every few seconds, whether a
console is open or not. The results are the list of brokers in /backlogz, and the history.
"""

import asyncio
import logging
from functools import partial
from heapq import nlargest
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Final

from broker_node.monitor import pages
from broker_node.monitor.history import POINTS, SPANS_S, History
from broker_node.monitor.pages import Page, Query, Server, completed
from mq9.common.config.limits import MONITOR_PEER_WAIT_S, MONITOR_REQUEST_S, MONITOR_SAMPLE_S
from mq9.errors import Mq9Error
from mq9.monitor.queries import BadQuery, is_set

if TYPE_CHECKING:
    from broker_node.access.control import ClientAccess
    from broker_node.monitor.offsets import OffsetPages
    from broker_node.monitor.peers import PeerPages

log = logging.getLogger("mq9.monitor")

_SPAN_DEFAULT_S: Final = 3600
_OFFSETS_WAIT_S: Final = 0.8 * MONITOR_REQUEST_S  # the reply must come before the connection ends


class ClusterPages:
    """The monitoring pages about all brokers.

    Call `start` when the broker has joined its cluster.
    """

    def __init__(self, server: Server) -> None:
        self.server = server
        self.added = {path: page for each in server.extensions for path, page in each.pages.items()}
        self._history = History()
        self._others: dict[str, Page | None] = {}  # the latest `pages.summary` of the other brokers
        self._unserved: set[int] = set()  # slots, in the latest sample
        # in the latest two samples, so that a change of the leader does not count
        self._slots_unserved = 0
        self._sampling: asyncio.Task[None] | None = None
        self._peers: PeerPages | None = None
        self._offsets: OffsetPages | None = None
        if server.node is not None:
            from broker_node.monitor import offsets, peers  # noqa: PLC0415  # a single broker does not load the code of clusters

            own = {"summary": pages.summary, "/mailz": pages.mailz, "/connz": pages.connz}
            added = {path: page.read for path, page in self.added.items()}
            readers = {path: partial(read, server) for path, read in (*own.items(), *added.items())}
            self._offsets = offsets.OffsetPages(server, server.node, self._read_others)
            more = {"/historyz": self._own_history, offsets.NAMES: self._offsets.own_names}
            self._peers = peers.PeerPages(server, {**readers, **more})

    def start(self) -> None:
        """Begin to record the history."""
        self._sampling = asyncio.create_task(self._sample_always())

    def close(self) -> None:
        """Stop everything that reads the broker."""
        if self._sampling is not None:
            self._sampling.cancel()
        if self._peers is not None:
            self._peers.close()

    async def _sample_always(self) -> None:
        while True:
            try:
                await self.sample()
            except Exception:  # a bug must not end the history
                log.exception("a bug in the history of the monitoring")
            # In the middle of an interval of the shortest span, so that each of them gets a sample.
            await asyncio.sleep(
                MONITOR_SAMPLE_S - (self._now_s() - MONITOR_SAMPLE_S / 2) % MONITOR_SAMPLE_S
            )

    async def sample(self) -> None:
        """Read the state of all brokers."""
        self._others = await self._read_others("summary", {})
        replies = [
            each
            for each in (pages.summary(self.server), *self._others.values())
            if each is not None
        ]
        brokers = {each["server_id"]: each for each in replies}
        if self.server.node is not None:
            served = {slot for each in brokers.values() for slot in each["slots"]}
            unserved = set(range(self.server.node.slots)) - served
            self._slots_unserved, self._unserved = len(unserved & self._unserved), unserved
        self._history.add(
            self._now_s(), brokers, {"ready": sum(each["ready"] for each in brokers.values())}
        )

    async def _read_others(
        self, path: str, query: Query, wait_s: float = MONITOR_PEER_WAIT_S
    ) -> dict[str, Page | None]:
        return await self._peers.read(path, query, wait_s) if self._peers is not None else {}

    def _now_s(self) -> float:
        return self.server.clock.real_ms() / 1000

    # --- The pages --------------------------------------------------------------------------------

    async def backlogz(self, query: Query) -> Page:
        """`pages.backlogz` with each broker's state, and the messages that await a review."""
        server = self.server
        others = (
            {"name": name, "problem": pages.SILENT if each is None else "", **(each or {})}
            for name, each in self._others.items()
        )
        brokers = sorted((pages.summary(server), *others), key=itemgetter("name"))
        held: dict[int, int] = {}
        for each in brokers:
            held |= {int(number): count for number, count in each.pop("held", {}).items()}
            if "slots" in each:
                each["slots_served"] = len(each.pop("slots"))
        page = pages.backlogz(server, held) | {
            "brokers": brokers,
            "slots_unserved": self._slots_unserved,
        }
        return page | pages.added_fields(server, "/backlogz")

    async def historyz(self, query: Query) -> Page:
        """The history of the last `span_s` seconds.

        Other brokers supply the points that this one does not have.
        """
        page = self._own_history(query)
        if len(page["points"]) < POINTS - 1:
            others = await self._read_others("/historyz", {"span_s": str(page["span_s"])})
            points = {
                point["time"]: point
                for each in (*others.values(), page)
                if each
                for point in each["points"]
            }
            page["points"] = [points[time] for time in sorted(points)][-POINTS:]
        return page

    def _own_history(self, query: Query) -> Page:
        span_s = {str(each): each for each in SPANS_S}.get(
            query.get("span_s") or str(_SPAN_DEFAULT_S)
        )
        if span_s is None:
            raise BadQuery(f"span_s must be one of {', '.join(map(str, SPANS_S))}")
        now_s = self._now_s()
        return {
            "now": int(now_s),
            "span_s": span_s,
            "step_s": span_s // POINTS,
            "points": self._history.points(now_s, span_s),
        }

    async def mailz(self, query: Query) -> Page:
        """Return /mailz. With `all=1` and `sort`, it has the largest mailboxes of all brokers."""
        if not is_set(query, "all"):
            return await completed(pages.mailz(self.server, query))
        if not query.get("sort"):
            raise BadQuery("all=1 needs sort")
        page = await self._joined("/mailz", query, "mailboxes", ("mailboxes_total", "active"))
        limit = min(page["limit"], pages.MAILBOXES_SORTED_MAX)
        return page | {
            "mailboxes": nlargest(limit, page["mailboxes"], key=itemgetter(query["sort"]))
        }

    async def connz(self, query: Query) -> Page:
        """Return /connz.

        With `all=1`, it has the clients of all brokers, and `offset` and `limit` apply to each
        broker.
        """
        if not is_set(query, "all"):
            return await completed(pages.connz(self.server, query))
        if is_set(query, "subs"):
            raise BadQuery("all=1 and subs=1 cannot be combined")
        return await self._joined("/connz", query, "connections", ("num_connections", "total"))

    async def offsetz(self, query: Query, tenant_user: ClientAccess | None = None) -> Page:
        """The offsets of consumer groups in the meta service. A single broker has none."""
        if self._offsets is None:
            return {"groups": [], "next": None}
        try:
            async with asyncio.timeout(_OFFSETS_WAIT_S):
                return await self._offsets.offsetz(query, tenant_user)
        except TimeoutError, Mq9Error:
            return {"status": "unavailable", "error": "the meta service does not answer in time"}

    async def groupz(self, query: Query) -> Page:
        """The names that belong to the numbers of the meta service."""
        return {"mailboxes": {}} if self._offsets is None else await self._offsets.groupz(query)

    async def added_page(self, query: Query, path: str) -> Page:
        """A page of an extension."""
        server, page = self.server, self.added[path]
        asked = page.ask(server, query)
        own = await completed(page.read(server, asked))
        return page.join(
            server, query, {pages.name_of(server): own, **await self._read_others(path, asked)}
        )

    async def _joined(self, path: str, query: Query, rows: str, sums: tuple[str, ...]) -> Page:
        """A page with the list `rows` of all brokers.

        `missing` names those that have not replied.
        """
        own = await completed(
            (pages.mailz if path == "/mailz" else pages.connz)(self.server, query)
        )
        # a sorted list reads all mailboxes
        others = await self._read_others(path, query, MONITOR_REQUEST_S / 2)
        found = {pages.name_of(self.server): own, **others}
        replies = {name: found[name] or {} for name in sorted(found)}
        joined: dict[str, Any] = {
            name: sum(each.get(name, 0) for each in replies.values()) for name in sums
        }
        joined[rows] = [
            {**row, "broker": name} for name, each in replies.items() for row in each.get(rows, ())
        ]
        return own | joined | {"missing": [name for name, each in replies.items() if not each]}
