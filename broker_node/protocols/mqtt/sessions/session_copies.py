"""Sends the copies of the publications on this broker to the queues of persistent sessions.

Each slot has one batch on its way, and the next copies wait for it. So they keep their order, also if a batch is repeated. A
message for very many sessions needs several batches, and other clients have their turns between them.
"""

from __future__ import annotations

import itertools
from collections import deque
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple

from msgspec.structs import replace

from broker_node.base.loop_hooks import LoopHooks
from broker_node.protocols.mqtt.sessions.session_host import Done, SessionHost
from broker_node.protocols.mqtt.sessions.session_queue import copy_of
from broker_node.protocols.mqtt.sessions.session_rows import Copy, Result, Store
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish as Message

_COPY_BYTES: Final = 1024  # what a copy counts besides its message, because it takes time
_BATCH_BYTES: Final = 1024 * 1024  # of all copies in a batch, except those of the last message


class Publication(NamedTuple):
    """A message with QoS 1 or 2."""

    message: Message
    qos: int
    sender: bytes  # the address of the publisher's session
    done: Done
    once_id: bytes = b""  # see `Copy`


@dataclass(slots=True, eq=False)
class _Outcome:
    """Waits for all parts of a publication."""

    done: Done
    size_bytes: int
    parts: int = 0
    failure: Mq9Error | None = None


_Part = tuple[Copy, _Outcome]


def _size_of(message: Message | Copy) -> int:
    header = message.lines if isinstance(message, Copy) else message.header
    return _COPY_BYTES + len(header) + len(message.payload)


class Copies:
    """`waiting_bytes` stands for the work that is left. If it is high, the broker stops reading its clients."""

    def __init__(self, host: SessionHost, hooks: LoopHooks) -> None:
        self.waiting_bytes = 0
        self._host = host
        self._hooks = hooks
        self._numbers = itertools.count()
        self._lanes: dict[int, deque[_Part]] = {}  # of the slots with a batch on its way
        self._held: list[tuple[int, Done]] = []  # the sizes and the next steps of publications, until `is_current`

    @property
    def is_current(self) -> bool:
        """Whether the broker knows every session and stream that must get a copy, and no earlier publication waits for this."""
        return self._host.brokers.is_current and not self._held

    def hold(self, message: Message, then: Done) -> None:
        """Call `then` when the broker knows them, or with an error if that takes too long. The calls keep their order."""
        self._held.append((_size_of(message), then))
        self.waiting_bytes += self._held[-1][0]
        if len(self._held) == 1:
            self._host.brokers.when_current(self._release)

    def _release(self, failure: Mq9Error | None) -> None:
        for size_bytes, then in self._held:  # a call can append one
            self.waiting_bytes -= size_bytes
            then(failure)
        self._held = []

    def add(self, publication: Publication) -> int:
        """Send a copy to each session with a matching filter. Returns their number."""
        host, message = self._host, publication.message
        sessions = host.directory.match(message.subject, publication.sender) if host.directory.count else None
        if not sessions:
            publication.done(None)
            return 0
        copy = copy_of(message, host.clock.wall_ms(), publication.once_id)
        by_slot: dict[int, list[tuple[bytes, int]]] = {}
        for address, qos in sessions.items():
            by_slot.setdefault(host.brokers.slot_of(address), []).append((address, min(qos, publication.qos)))
        size_bytes = _size_of(copy)
        outcome = _Outcome(publication.done, size_bytes * len(by_slot) + _COPY_BYTES * (len(sessions) - len(by_slot)))
        self.waiting_bytes += outcome.size_bytes
        step = max(_BATCH_BYTES // size_bytes, 1)
        for slot, queues in by_slot.items():
            if slot not in self._lanes:
                self._lanes[slot] = deque()
                self._hooks.call_soon(partial(self._send, slot))
            for start in range(0, len(queues), step):
                outcome.parts += 1
                self._lanes[slot].append((replace(copy, queues=queues[start : start + step]), outcome))
        return len(sessions)

    def _send(self, slot: int) -> None:
        lane, brokers = self._lanes[slot], self._host.brokers
        parts: list[_Part] = []
        size_bytes = 0
        while lane and size_bytes < _BATCH_BYTES:
            parts.append(lane.popleft())
            size_bytes += _size_of(parts[-1][0]) * len(parts[-1][0].queues)
        batch_id = b"%x.%x" % (self._host.process, next(self._numbers)) if brokers.node else b""
        brokers.request(slot, Store(batch_id, [copy for copy, _ in parts]), partial(self._on_stored, slot, parts))

    def _on_stored(self, slot: int, parts: list[_Part], failure: Mq9Error | None, _: Result) -> None:
        lane = self._lanes[slot]
        if failure is not None:  # later messages must not overtake these
            parts += lane
            lane.clear()
        if lane:
            self._hooks.call_soon(partial(self._send, slot))
        else:
            del self._lanes[slot]
        for _copy, outcome in parts:
            outcome.parts -= 1
            outcome.failure = outcome.failure or failure
            if not outcome.parts:
                self.waiting_bytes -= outcome.size_bytes
                outcome.done(outcome.failure)
