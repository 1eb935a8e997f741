"""The health of a client: one state for all its connections, and events for the program.

A client is connected if all of its open connections are. The listener gets an event only when the
state or the last error changes, so an outage causes a few events, and not one for each dial.

A connection move is no disconnect. The last error is why a connection ended, or why the configured
addresses fail; an announced address never hides it. It stays after a reconnect, so that a probe
which comes later still sees it. The other five clients follow the same rules.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable
from concurrent.futures import Future
from datetime import UTC, datetime
from typing import Final, Literal

import msgspec

from mq9.client.runtime import green
from mq9.client.runtime.background import as_coroutine, process_number
from mq9.client.runtime.threads import FunctionThreads

log = logging.getLogger("mq9.client")

LAST_EVENT_S: Final = 1.0  # `close` waits this long for the listener of the program

State = Literal["connected", "reconnecting", "closed"]


class Health(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a client is connected, and why not.

    `server` is the URL of its broker, without credentials. `since` is when `state` began.
    `last_error` says why the last connection ended or the last dial failed; it stays after a
    reconnect. `reconnects` counts how often the client has recovered.
    """

    state: State
    server: str | None = None
    since: datetime
    last_error: str | None = None
    reconnects: int = 0

    @property
    def is_connected(self) -> bool:
        return self.state == "connected"


Listener = Callable[[Health], object]


class HealthMonitor:
    """Gets the reports of all connections of one client, from any thread.

    The listener is called in a thread of its own, so it delays no I/O, and its events keep their
    order. If it is `async`, this thread waits while it runs on the event loop of the program.
    """

    def __init__(self, listener: Listener | None) -> None:
        self.health = Health(state="closed", since=datetime.now(UTC))
        self.program: asyncio.AbstractEventLoop | None = None  # of the first connection
        self._listener = listener
        self._lock = green.thread_lock()
        # The URL of the server of each open connection, or None while it reconnects.
        self._servers: dict[object, str | None] = {}
        self._given_up: set[object] = set()  # connections after their last attempt
        self._logged_causes: set[str] = set()  # since the client was last connected
        self._thread: FunctionThreads | None = None
        self._process = process_number()
        self._last_event: Future[None] | None = None

    def check_process(self) -> None:
        """Start afresh in the child of a `fork`, which lacks the connections and the thread."""
        if self._process != process_number():
            self._process, self._lock = process_number(), green.thread_lock()
            self._servers, self._thread, self._last_event = {}, None, None

    def on_connected(self, connection: object, server: str) -> None:
        with self._lock:
            self._servers[connection] = server
            self._given_up.discard(connection)
            self._update(None)
            has_recovered = self.health.is_connected and bool(self._logged_causes)
            if has_recovered:
                self._logged_causes.clear()
        if has_recovered:
            log.info("connected to %s again", server)

    def on_disconnected(self, connection: object, cause: str) -> None:
        """Record a lost link without a warning: token renewals and upgrades end links too."""
        with self._lock:
            self._servers[connection] = None
            self._update(cause)

    def on_dial_failed(self, connection: object, where: str, cause: str) -> None:
        """Record a failed dial, and warn once for each cause of an outage."""
        with self._lock:
            self._servers[connection] = None
            self._update(cause)
            is_new = cause not in self._logged_causes
            self._logged_causes.add(cause)
        if is_new:
            log.warning("not connected to %s (%s); reconnecting", where, cause)

    def on_closed(self, connection: object, *, has_given_up: bool) -> None:
        """Forget a connection. If it has given up, the whole client counts as closed."""
        with self._lock:
            if has_given_up:
                self._given_up.add(connection)
            self._servers.pop(connection, None)
            self._update(None)

    async def wait_for_listener(self) -> None:
        """Let the listener get its last event before the program ends."""
        if self._last_event is not None and not self._servers:
            await asyncio.wait([asyncio.wrap_future(self._last_event)], timeout=LAST_EVENT_S)
            with self._lock:
                if self._thread is not None and self._last_event.done():
                    self._thread.shutdown()
                    self._thread = None

    def _update(self, cause: str | None) -> None:
        """Derive `health` from all connections, and report a change. The caller holds the lock."""
        old, servers = self.health, list(self._servers.values())
        state: State = "closed"
        if servers and not self._given_up:
            state = "connected" if all(servers) else "reconnecting"
        has_recovered = old.state == "reconnecting" and state == "connected"
        self.health = new = Health(
            state=state,
            server=servers[0] if state == "connected" else None,
            since=old.since if state == old.state else datetime.now(UTC),
            last_error=cause or old.last_error,
            reconnects=old.reconnects + 1 if has_recovered else old.reconnects,
        )
        has_changed = (new.state, new.last_error) != (old.state, old.last_error)
        if has_changed and self._listener is not None:
            self._thread = self._thread or FunctionThreads(1, "mq9-on-connection")
            self._last_event = self._thread.submit(self._notify, self._listener, new)

    def _notify(self, listener: Listener, health: Health) -> None:
        try:
            result = listener(health)
            if inspect.isawaitable(result) and self.program is not None:
                asyncio.run_coroutine_threadsafe(as_coroutine(result), self.program).result()
        except Exception:  # a bug of the program must not end the connection, or later events
            log.exception("the function `on_connection` has failed")
