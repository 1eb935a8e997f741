"""Sends the clients to other servers while this one cannot serve, and accepts them again later.

The server notifies its clients, stops listening, and closes those that stay, one by one. A server
that stops closes them in the same way, but first serves them for a while. graceful_close.py finds
the moment for each client.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Collection
from typing import Final

from broker_node.clients.base_session import AnySession
from broker_node.clients.graceful_close import IDLE_S, REPLY_S, WAIT_S, GracefulClose
from broker_node.clients.manager import ConnectionManager
from mq9.common.config.settings import FIELDS, Settings

log = logging.getLogger("mq9.clients")

CLOSE_INTERVAL_S_MAX: Final = 0.25  # between two clients of a lame duck, however few there are
# Many clients close in groups, because each wait takes about a millisecond.
CLOSE_INTERVAL_S_MIN: Final = 0.01


def closing_groups[T](clients: Collection[T], whole_s: float) -> tuple[float, list[list[T]]]:
    """Return the seconds between two groups of clients, and the groups that close together.

    The closes are spread over up to `whole_s`, so that the other servers do not get all clients at
    the same time.
    """
    ordered = list(clients)
    count = max(1, min(len(ordered), int(whole_s / CLOSE_INTERVAL_S_MIN)))
    groups = [ordered[number::count] for number in range(count)] if ordered else []
    return min(CLOSE_INTERVAL_S_MAX, whole_s / count), groups


def is_set(settings: Settings, name: str) -> bool:
    """Return whether the operator has given this time, even if it equals the default.

    The identity test tells the two apart, because a number that is read from text is a new object.
    """
    return getattr(settings, name) is not FIELDS[name].default


def idle_time_s(settings: Settings) -> float:
    """Return IDLE_S, or less if the operator wants a quicker end."""
    return min(IDLE_S, settings.lame_duck_close_s)


def observe_clients(manager: ConnectionManager, reply_s: float = REPLY_S) -> None:
    """Track the open requests of all clients from now on.

    This uses the time of the event loop, and not the broker's clock, because clients wait in real
    time.
    """
    now_s, idle_s = asyncio.get_running_loop().time, idle_time_s(manager.settings)
    for session in manager.sessions.values():
        if session.graceful_close is None:
            session.observe(GracefulClose(now_s, idle_s, reply_s))


async def close_clients(
    manager: ConnectionManager,
    is_spread: Callable[[], bool],
    on_due: Callable[[list[AnySession]], None] | None = None,
) -> None:
    """Close all clients: group by group while `is_spread()` holds, and otherwise together.

    `on_due` gets the sessions just before they close.
    """
    observe_clients(manager)
    interval_s, groups = closing_groups(
        manager.sessions.values(), manager.settings.lame_duck_close_s
    )
    not_begun = deque(groups)
    leaving: list[AnySession] = []  # their graceful close has begun
    now_s = asyncio.get_running_loop().time
    next_s = now_s()
    try:
        while not_begun or leaving:
            while not_begun and (now_s() >= next_s or not is_spread()):
                group = _connected(manager, not_begun.popleft())
                for session in group:
                    session.begin_graceful_close()
                leaving += group
                if group:  # clients that have gone by themselves need no pause
                    next_s += interval_s
            _send_away_due(_connected(manager, leaving), on_due)
            leaving = _connected(manager, leaving)
            await asyncio.sleep(CLOSE_INTERVAL_S_MIN if manager.sessions else 0)
    finally:
        for session in _connected(manager, leaving):
            if not session.is_reading:  # it has missed some input, so it cannot stay
                session.send_away()


def _connected(manager: ConnectionManager, sessions: list[AnySession]) -> list[AnySession]:
    return [session for session in sessions if session.id in manager.sessions]


def _send_away_due(
    sessions: list[AnySession], on_due: Callable[[list[AnySession]], None] | None
) -> None:
    due = [session for session in sessions if session.check_graceful_close()]
    if due and on_due is not None:
        on_due(due)
    for session in due:
        session.send_away()


class LameDuck:
    """Sends the clients of one server away, and accepts clients again later."""

    def __init__(self, manager: ConnectionManager) -> None:
        self._manager = manager
        self._closing: asyncio.Task[None] | None = None

    def begin(self, urls: list[str]) -> None:
        """Send the clients to the servers at `urls`."""
        manager = self._manager
        log.warning("sending %d clients to %s", len(manager.sessions), ", ".join(urls))
        manager.is_rejecting_new = True
        manager.info["connect_urls"] = urls
        manager.broadcast_lame_duck()
        # Most replies need the other brokers, so the clients should not wait long for them.
        observe_clients(manager, WAIT_S)
        self._closing = asyncio.create_task(close_clients(manager, lambda: True))

    def stop(self) -> None:
        """Close no more clients."""
        if self._closing is not None:
            self._closing.cancel()
            self._closing = None
            for session in list(self._manager.sessions.values()):
                session.observe(None)

    def end(self, urls: list[str]) -> None:
        """Accept clients again; those that are still connected may stay."""
        self.stop()
        manager = self._manager
        if not manager.is_rejecting_new:
            return
        log.info("accepting clients again")
        manager.is_rejecting_new = False
        manager.info.pop("ldm", None)
        manager.info["connect_urls"] = urls
        manager.broadcast_info()
