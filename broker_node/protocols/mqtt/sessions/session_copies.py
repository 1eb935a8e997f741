"""Sends the copies of the publications on this broker to the queues of persistent sessions.

Each slot has one batch on its way, and the next copies wait for it. So they keep their order, also if a batch is repeated. A
message for very many sessions needs several batches, and other clients have their turns between them. If more waits than
fits into a batch, users alternate. The broker reads nothing from a client for which many copies wait.
"""

from __future__ import annotations

import itertools
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from operator import itemgetter
from typing import Final
from zlib import crc32

import msgspec
from msgspec.structs import replace

from broker_node.core import Client, Done, holds
from broker_node.protocols.mqtt.sessions.session_filters import Targets, Way
from broker_node.protocols.mqtt.sessions.session_host import SessionHost
from broker_node.protocols.mqtt.sessions.session_queue import copy_of
from broker_node.protocols.mqtt.sessions.session_rows import Copy, Result, Store
from broker_node.protocols.mqtt.wire.topics import to_topic
from mq9.bounds import internal_bound
from mq9.errors import Mq9Error
from mq9.limits import MQTT_RUN_MAX
from mq9.nats.frames import Publish as Message

_COPY_BYTES: Final = 1024  # what a message counts besides its content
_SLOT_BYTES: Final = 128  # and for each slot, or each session of a new `Targets`
# of all copies in a batch, except the last one
_BATCH_BYTES: Final = internal_bound("mqtt.session_copies.batch_bytes", 1024 * 1024, least=64)
# about 5 ms on the leader
_BATCH_COPIES: Final = internal_bound("mqtt.session_copies.batch_copies", 1024)
_MESSAGE_COPIES: Final = 2  # each message of a batch needs the time of so many more
_CLIENT_BYTES_MAX: Final = 4 * 1024 * 1024  # of all copies that wait for one client


class Publication(msgspec.Struct):
    """Consecutive messages of a client with one subject, and QoS 1 or 2."""

    client: Client
    messages: Sequence[Message]
    qos: int
    sender: bytes  # the address of the publisher's session
    done: Done
    once_id: bytes = b""  # see `Copy`


class _Outcome(msgspec.Struct, eq=False):
    """Waits for all parts of consecutive publications of a client to the same sessions."""

    client: Client
    ways: list[Way]
    waiting: list[Done]
    number: int
    copies: list[Copy]
    size_bytes: int  # in memory
    work_bytes: int  # in all queues
    parts: int
    failure: Mq9Error | None = None


class _Part(msgspec.Struct, eq=False):
    """The copies of a publication for one slot."""

    outcome: _Outcome
    queues: list[tuple[bytes, int]]
    pattern: str  # see `Copy`
    next_copy: int = 0
    next_queue: int = 0


_Lane = dict[str, deque[_Part]]  # by account; the next turn is first


def _size_of(copy: Copy) -> int:
    return _COPY_BYTES + len(copy.lines) + len(copy.payload)


@holds(for_requests="waiting_bytes _lanes _held _work")
class CopySender:
    """Sends copies of publications to the queues of persistent sessions.

    `waiting_bytes` is the memory of the messages that wait. If it is high, the broker stops reading
    all clients.
    """

    def __init__(
        self,
        host: SessionHost,
        slowed: dict[int, list[Callable[[], None]]],
        groups_of: Callable[[bytes], set[bytes]],
    ) -> None:
        """Create the sender.

        `slowed` is described in `Publisher`. `groups_of` returns the queue groups that have a
        connected member for a subject.
        """
        self.waiting_bytes = 0
        self._host = host
        self._turns = host.turns
        self._slowed = slowed
        self._groups_of = groups_of
        self._work: dict[int, int] = {}  # the sum of `work_bytes`, by client
        self._last_targets: Targets | None = None
        self._open: _Outcome | None = None  # the latest one, while none of its copies has left
        self._numbers = itertools.count()
        self._lanes: dict[int, _Lane] = {}  # of the slots with a batch on its way
        # the sizes and the next steps of publications, until `is_current`
        self._held: list[tuple[int, Done]] = []

    @property
    def is_current(self) -> bool:
        """Whether the broker knows every session and stream that must get a copy, and no earlier publication waits for this."""
        return self._host.brokers.is_current and not self._held

    def hold(self, message: Message, then: Done) -> None:
        """Call `then` when the broker knows them, or with an error if that takes too long. The calls keep their order."""
        self._held.append((_COPY_BYTES + len(message.header) + len(message.payload), then))
        self.waiting_bytes += self._held[-1][0]
        if len(self._held) == 1:
            self._host.brokers.when_current(self._release)

    def _release(self, failure: Mq9Error | None) -> None:
        for size_bytes, then in self._held:  # a call can append one
            self.waiting_bytes -= size_bytes
            then(failure)
        self._held = []

    def add(self, publication: Publication, groups: set[bytes] | None = None) -> int:
        """Send a copy to each session with a matching filter. Returns their number. `groups`: see `DeviceTerms`."""
        host, subject = self._host, publication.messages[0].subject
        targets = (
            host.directory.match(subject, publication.sender) if host.directory.count else None
        )
        if targets is None or (not publication.sender and to_topic(subject) is None):
            publication.done(None)
            return 0
        ways, count = targets.ways(publication.qos), len(targets.routes) + len(targets.groups)
        if targets.groups:
            ways = ways + self._shared_ways(
                publication, targets, self._groups_of(subject) if groups is None else groups
            )
        lists, self._last_targets = len(ways) if targets is self._last_targets else count, targets
        if ways:
            self._begin(publication, ways, count, _SLOT_BYTES * lists)
        else:
            publication.done(None)
        return count

    def add_one(self, publication: Publication, address: bytes, pattern: str) -> None:
        """Send a copy for one filter of one session."""
        self._begin(
            publication,
            [(self._host.brokers.slot_of(address), [(address, publication.qos)], pattern)],
            1,
            _SLOT_BYTES,
        )

    def _shared_ways(
        self, publication: Publication, targets: Targets, served: set[bytes]
    ) -> list[Way]:
        """One copy for each group whose members are all offline. Empty parts wait for the copies that members here have begun."""
        # a repetition has the same member
        turn = crc32(publication.once_id or b"%d" % next(self._numbers))
        chosen = [
            members[turn % len(members)]
            for name, members in targets.groups.items()
            if name not in served
        ]
        ways = [
            (
                each.slot,
                [(each.entry.address, min(each.entry.qos, publication.qos))],
                each.entry.pattern,
            )
            for each in chosen
        ]
        return ways + [
            (slot, [], "") for slot in targets.shared_slots if served and slot in self._lanes
        ]

    def _begin(
        self, publication: Publication, ways: list[Way], count: int, lists_bytes: int
    ) -> None:
        now_ms, client, outcome = self._host.clock.wall_ms(), publication.client, self._open
        if (
            outcome is None
            or outcome.ways is not ways
            or outcome.client is not client
            or len(outcome.copies) >= MQTT_RUN_MAX
        ):
            outcome = self._open = _Outcome(
                client=client,
                ways=ways,
                waiting=[],
                number=next(self._numbers),
                copies=[],
                size_bytes=0,
                work_bytes=0,
                parts=len(ways),
            )
            self._enter_lanes(outcome)
        size_bytes = 0
        for message in publication.messages:
            outcome.copies.append(copy := copy_of(message, now_ms, publication.once_id))
            size_bytes += _size_of(copy)
        outcome.waiting.append(publication.done)
        self._count(outcome, size_bytes + lists_bytes, size_bytes * count)

    def _enter_lanes(self, outcome: _Outcome) -> None:
        account = outcome.client.account.name
        for slot, queues, pattern in outcome.ways:
            if slot not in self._lanes:
                self._lanes[slot] = defaultdict(deque)
                self._turns.run_later(account, partial(self._send, slot))
            self._lanes[slot][account].append(_Part(outcome, queues, pattern))

    def _count(self, outcome: _Outcome, size_bytes: int, more_work_bytes: int) -> None:
        self.waiting_bytes += size_bytes
        outcome.size_bytes += size_bytes
        outcome.work_bytes += more_work_bytes
        client_id = outcome.client.id
        if work_bytes := self._work.pop(client_id, 0) + more_work_bytes:
            self._work[client_id] = work_bytes
        if work_bytes > _CLIENT_BYTES_MAX:
            self._slowed.setdefault(client_id, [])
        elif client_id in self._slowed:
            for resume in self._slowed.pop(client_id):
                resume()

    def _send(self, slot: int) -> None:
        lane, brokers, self._open = self._lanes[slot], self._host.brokers, None
        batch: list[tuple[int, Copy]] = []
        finished: list[_Part] = []
        room, room_bytes = _BATCH_COPIES, _BATCH_BYTES
        while lane and room > 0 and room_bytes > 0:
            parts = lane.pop(account := next(iter(lane)))
            part = parts[0]
            copy = part.outcome.copies[part.next_copy]
            size_bytes = _size_of(copy)
            count = min(
                left := len(part.queues) - part.next_queue, room, room_bytes // size_bytes + 1
            )
            if queues := part.queues[part.next_queue : part.next_queue + count]:
                batch.append(
                    (part.outcome.number, replace(copy, queues=queues, pattern=part.pattern))
                )
            room, room_bytes = room - count - _MESSAGE_COPIES, room_bytes - size_bytes * count
            if count < left:
                part.next_queue += count
            elif copy is not part.outcome.copies[-1]:
                part.next_copy, part.next_queue = part.next_copy + 1, 0
            else:
                finished.append(parts.popleft())
            if parts:
                lane[account] = parts
        batch.sort(key=itemgetter(0))
        batch_id = b"%x.%x" % (self._host.process, next(self._numbers)) if brokers.node else b""
        brokers.request(
            slot,
            Store(batch_id, [copy for _, copy in batch]),
            partial(self._on_stored, slot, finished),
        )

    def _on_stored(
        self, slot: int, parts: list[_Part], failure: Mq9Error | None, _: Result
    ) -> None:
        lane = self._lanes[slot]
        if failure is not None:  # later messages must not overtake these
            parts += itertools.chain(*lane.values())
            lane.clear()
            self._open = None
        if lane:
            self._turns.run_later(next(iter(lane)), partial(self._send, slot))
        else:
            del self._lanes[slot]
        for part in parts:
            outcome = part.outcome
            outcome.parts -= 1
            outcome.failure = outcome.failure or failure
            if not outcome.parts:
                self._count(outcome, -outcome.size_bytes, -outcome.work_bytes)
                for done in outcome.waiting:
                    done(outcome.failure)
