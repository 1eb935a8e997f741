"""Takes the audit events of a broker without storage to the log of a slot on another broker.

One request is in flight at a time, so the events keep their order. They stay in memory here until
they are durable there.
"""

import logging
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import islice
from typing import Final

import msgspec

from broker_node.access.rules.principal import NO_ACTOR
from broker_node.base.callbacks import Done
from broker_node.base.holdings import holds
from broker_node.base.loop_hooks import LoopHooks
from broker_node.cluster.routing.requests import InternalRequester
from broker_node.cluster.view import ClusterView
from broker_node.commands.audit import OMITTED
from broker_node.mailbox.audit_log import AuditEvent
from broker_node.storage.layout import slot_of
from mq9.common.config.limits import AUDIT_EVENTS_PER_RELAY, AUDIT_EVENTS_RELAYED_MAX, AUDIT_WAIT_MS
from mq9.errors import Mq9Error, error

log = logging.getLogger("mq9.cluster")

ADD: Final = b"$mq9.IN.AUDIT.ADD"

_events: Final = msgspec.msgpack.Decoder(list[AuditEvent])


@holds(for_requests="_events _on_stored")
class AuditRelay:
    """Relays audit events between brokers.

    `add` sends the events of this broker, and `on_request` stores those of others.
    """

    def __init__(self, view: ClusterView, requests: InternalRequester, hooks: LoopHooks) -> None:
        self._view = view
        self._requests = requests
        self._hooks = hooks
        self._events: deque[AuditEvent] = deque()
        self._stored = 0  # events that have left the queue since the start
        # Callbacks, each with the value that `_stored` has when its event is durable.
        self._on_stored: deque[tuple[int, Done]] = deque()
        self._dropped = 0  # events that found the queue full
        self._is_closed = False

    @property
    def is_busy(self) -> bool:
        """Whether events are not durable yet."""
        return bool(self._events)

    def add(self, event: AuditEvent, done: Done | None = None) -> None:
        """Queue an event. Call `done` when it is durable, or when the first attempt has failed."""
        if len(self._events) >= AUDIT_EVENTS_RELAYED_MAX:
            self._dropped += 1
            if done is not None:
                done(error("UNAVAILABLE", reason="the audit log is out of reach, retry"))
            return
        self._events.append(event)
        if done is not None:
            self._on_stored.append((self._stored + len(self._events), done))
        if len(self._events) == 1:  # Otherwise a request is in flight or scheduled.
            self._hooks.call_soon(self._send)

    def _send(self) -> None:
        if self._is_closed:
            return
        events = list(islice(self._events, AUDIT_EVENTS_PER_RELAY))
        on_reply = partial(self._on_reply, len(events))
        self._requests.request_slot(self._slot(), ADD, msgspec.msgpack.encode(events), on_reply)

    def _slot(self) -> int:
        """Return the slot whose log gets the events.

        It stays the same while its leader can be reached, so that the events of this broker are in
        one partition. Otherwise it is the next slot whose leader can be reached.
        """
        view = self._view
        preferred = slot_of(view.node.encode(), view.slots)
        for distance in range(view.slots):
            slot = (preferred + distance) % view.slots
            if view.link(view.leader(slot)) is not None:
                return slot
        return preferred

    def _on_reply(self, count: int, failure: Mq9Error | None, _: bytes) -> None:
        if failure is None:
            for _number in range(count):
                self._events.popleft()
            self._stored += count
            if self._dropped:
                self._events.append(AuditEvent(NO_ACTOR, OMITTED, count=self._dropped))
                self._dropped = 0
            if self._events:
                self._hooks.call_soon(self._send)
        elif not self._is_closed:
            self._hooks.call_later(AUDIT_WAIT_MS / 1000, self._send)
        self._report_outcome(failure)

    def _report_outcome(self, failure: Mq9Error | None) -> None:
        """Call the callbacks of the durable events or, after a failure, all callbacks."""
        ended = []
        while self._on_stored:
            stored_needed, done = self._on_stored[0]
            if failure is None and stored_needed > self._stored:
                break
            self._on_stored.popleft()
            ended.append(done)
        for done in ended:
            done(failure)

    def close(self) -> None:
        """Stop sending, and log how many events are lost."""
        self._is_closed = True
        if self._events:
            log.warning(
                "%d audit events are lost: no broker with storage has confirmed them",
                len(self._events) + self._dropped,
            )

    def on_request(
        self, slot: int, body: bytes, done: Callable[[Mq9Error | None, bytes], None]
    ) -> None:
        """Store the events of another broker, and reply when they are durable."""
        partition = self._requests.partitions_here.get(slot)
        if partition is None:
            raise error("UNAVAILABLE", reason="the slot is moving to another broker")
        if partition.audit is None:  # This broker has no audit log.
            done(None, b"")
            return
        *earlier, last = _events.decode(body)
        for event in earlier:
            partition.audit.add(event, slot)
        partition.audit.add_change(last, lambda failure: done(failure, b""), slot)
