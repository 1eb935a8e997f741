"""The wills of the sessions of one slot.

A will is a WILL row from the CONNECT until it is published or discarded. When its connection ends
without cancelling it, a DUE row adds its time, and a timer publishes it. The rows are deleted only
afterwards, so a failover can publish a will twice.

If its user has lost the grant, a will is *stopped*, and waits up to a day for the grant. If its
client connects meanwhile, the will is outdated and never published.
"""

import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from broker_node.core import (
    HIDDEN_PREFIX,
    Activity,
    Done,
    OwningTenant,
    TenantItem,
    TenantItems,
    Timer,
    ignore_result,
)
from broker_node.protocols.mqtt.pacing import longer
from broker_node.protocols.mqtt.publishing import needs_of
from broker_node.protocols.mqtt.sessions.session_host import SessionHost
from broker_node.protocols.mqtt.sessions.session_rows import Kind, Rows, Will
from mq9.common.config.limits import MQTT_RETRY_S
from mq9.errors import Mq9Error

if TYPE_CHECKING:
    from broker_node.core import Partition

log = logging.getLogger("mq9.mqtt")

WILL: Final = Activity("MQTT will")

_STOPPED_S_MAX: Final = 86_400
_WORK: Final = 20  # what a timer reports for a will, whose commit needs time later


@dataclass(slots=True, eq=False)
class _DueWill:
    """A will whose connection has ended."""

    address: bytes
    key: bytes  # `Holder.key` of the connection
    due_ms: int
    timer: Timer | None = None
    is_publishing: bool = False
    waiting: list[Callable[[], None]] = field(default_factory=list)  # new connections of its client
    pause_s: float = 0.0  # before the latest attempt

    @property
    def stop(self) -> tuple[Activity, bytes, str]:
        """The key of the will's stop. It names no queue, because a will can outlast its session."""
        return WILL, HIDDEN_PREFIX, f"{self.address.decode()}.{self.key.hex()}"


class Wills:
    """The wills of the sessions of one slot.

    The caller commits what these methods stage, and calls `load` for the session if that fails.
    """

    def __init__(self, partition: Partition, host: SessionHost, rows: Rows) -> None:
        self._partition = partition
        self._host = host
        self._rows = rows
        self._due: dict[bytes, dict[bytes, _DueWill]] = {}  # by session and connection
        self._is_closed = False

    def load(self, address: bytes = b"") -> None:
        """Read the times of all wills, or again those of one session."""
        for due in self._due_of(address):
            if not due.is_publishing:
                self._forget(due)
        wait_s = MQTT_RETRY_S if address else 0.0
        for owner, key, due_ms in self._rows.read(Kind.DUE, int, address):
            if key not in self._due.get(owner, ()):
                self._set_timer(self._add(owner, key, due_ms), wait_s)

    def close(self) -> None:
        """Forget all wills in memory, because the partition closes."""
        self._is_closed = True
        for due in self._all_due():
            self._forget(due)

    def state_of(self, tenant: OwningTenant) -> TenantItems:
        """List the wills of a tenant whose connections have ended."""
        for due in self._all_due():
            will = self._read_will(due)
            is_owned = will is not None and self._is_known(due) and tenant.has_user(will.author)
            yield TenantItem("wills", partial(self._remove, due)) if is_owned else None

    def _remove(self, due: _DueWill, done: Done) -> None:
        self.discard(due.address, due.key)
        self._partition.durable.commit.then(done)
        self._forget(due)

    def _read_will(self, due: _DueWill) -> Will | None:
        rows = self._rows.read(Kind.WILL, Will, due.address, due.key)
        return next((will for _, _, will in rows), None)

    def _all_due(self) -> list[_DueWill]:
        return [due for wills in self._due.values() for due in wills.values()]

    def _due_of(self, address: bytes) -> list[_DueWill]:
        return list(self._due.get(address, {}).values())

    def _add(self, address: bytes, key: bytes, due_ms: int) -> _DueWill:
        due = self._due.setdefault(address, {})[key] = _DueWill(address, key, due_ms)
        return due

    def _is_known(self, due: _DueWill) -> bool:
        return self._due.get(due.address, {}).get(due.key) is due

    def _forget(self, due: _DueWill) -> None:
        """Remove a will from memory, and let the connections that wait for it continue."""
        if due.timer is not None:
            due.timer.cancel()
        if self._is_known(due):
            self._partition.mailboxes.stops.forget(*due.stop)
            del self._due[due.address][due.key]
            if not self._due[due.address]:
                del self._due[due.address]
        while due.waiting:
            due.waiting.pop(0)()

    # --- Changes ----------------------------------------------------------------------------------

    def discard(self, address: bytes, key: bytes) -> None:
        """Stage the deletion of a connection's will."""
        self._rows.delete(Kind.WILL, address, key)
        self._rows.delete(Kind.DUE, address, key)

    def schedule(self, address: bytes, key: bytes, delay_s: int) -> None:
        """Stage that the will of an ended connection is due after `delay_s`."""
        due = self._add(address, key, self._partition.clock.wall_ms() + 1000 * delay_s)
        self._rows.put(Kind.DUE, address, due.due_ms, key)
        self._partition.durable.commit.then(self._on_scheduled, due)

    def end_delays(self, address: bytes, *, is_published: bool) -> None:
        """End the delays of a session's wills: publish them now, or discard them.

        They are published if the session ends, and discarded if its client is back in time.
        """
        for due in self._due_of(address):
            if due.due_ms > self._partition.clock.wall_ms() and not due.is_publishing:
                self._forget(due)
                if is_published:
                    self.schedule(address, due.key, 0)
                else:
                    self.discard(address, due.key)

    def when_published(self, address: bytes, then: Callable[[], None]) -> None:
        """Call `then` when no will of the session is due.

        A new connection waits for this, because a will must not replace what it publishes.
        """
        now_ms = self._partition.clock.wall_ms()
        due = next(
            (due for due in self._due_of(address) if due.due_ms <= now_ms or due.is_publishing),
            None,
        )
        if due is None or self._is_closed:
            then()
            return
        due.waiting.append(partial(self.when_published, address, then))
        if due.timer is not None and not due.is_publishing:
            self._set_timer(due, 0.0)  # This ends a pause, or the wait for a grant.

    # --- Publishing -------------------------------------------------------------------------------

    def _on_scheduled(self, failure: Mq9Error | None, due: _DueWill) -> None:
        if failure is None and self._is_known(due):
            self._set_timer(due, 0.0)

    def _set_timer(self, due: _DueWill, wait_s: float) -> None:
        """Set the timer of a will to its due time, but at least `wait_s` ahead."""
        if due.timer is not None:
            due.timer.cancel()
        clock = self._partition.clock
        wait_s = max(wait_s, (due.due_ms - clock.wall_ms()) / 1000)
        due.timer = self._partition.timers.at(clock.monotonic_s() + wait_s, self._publish, due)

    def _publish(self, due: _DueWill) -> int:
        """Publish a due will unless it waits for its grant, and return the amount of work."""
        will = self._read_will(due)
        left_s = _STOPPED_S_MAX + (due.due_ms - self._partition.clock.wall_ms()) / 1000
        if will is None:
            self._on_published(due, None)
        elif self._is_stopped(due, will) and left_s > 0 and not due.waiting:
            self._set_timer(due, left_s)
        else:  # `publish_will` refuses a will that has waited for its grant in vain.
            due.is_publishing = True
            self._partition.mailboxes.stops.forget(*due.stop)
            self._host.publish_will(will, due.address, partial(self._on_published, due))
        return _WORK

    def _is_stopped(self, due: _DueWill, will: Will) -> bool:
        """Whether a will lacks its grant. If so, record a stop, whose end restarts the timer."""
        try:
            needs = needs_of(will.packet)
        except Mq9Error:
            return False  # no grant helps a wrong address
        return not self._partition.mailboxes.stops.permits(
            *due.stop, will.author, needs, partial(self._set_timer, due, 0.0)
        )

    def _on_published(self, due: _DueWill, failure: Mq9Error | None) -> None:
        if not self._is_known(due):
            return
        is_temporary = failure is not None and failure.code in ("UNAVAILABLE", "STORAGE_FULL")
        if is_temporary and not due.waiting:
            due.is_publishing = False
            due.pause_s = longer(due.pause_s)
            self._set_timer(due, due.pause_s)
            return
        if failure is None:
            self._host.wills += 1
        else:
            log.debug("the will of an MQTT client was not published: %s", failure.code)
        self.discard(due.address, due.key)
        self._partition.durable.commit.then(ignore_result)
        self._forget(due)
