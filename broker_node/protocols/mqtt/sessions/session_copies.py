"""Sends the copies of the publications on this broker to the queues of persistent sessions.

A publication becomes a `_Fanout`, with a `_Part` for each slot that has matching sessions. A part
waits in the *lane* of its slot until batches have carried all its copies to the leader
(session_queue.py). The publication is confirmed when its last part is stored.

Each slot has one batch on its way, and the next copies wait for it. So they keep their order, also
if a batch is repeated. A message for very many sessions needs several batches, and other clients
run between them. If more waits than fits into a batch, accounts alternate. The broker
reads nothing from a client for which many copies wait.
"""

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
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import MQTT_RUN_MAX
from mq9.errors import Mq9Error
from mq9.nats.frames import Publish as Message

_COPY_BYTES: Final = 1024  # the memory of a message besides its content
_SLOT_BYTES: Final = 128  # its memory for each slot, or for each session of a new `Targets`
# The size of all copies in a batch, except the last one.
_BATCH_BYTES: Final = internal_bound("mqtt.session_copies.batch_bytes", 1024 * 1024, least=64)
# The copies in a batch. They need about 5 ms on the leader.
_BATCH_COPIES: Final = internal_bound("mqtt.session_copies.batch_copies", 1024)
_MESSAGE_COPIES: Final = 2  # each message of a batch costs as much time as so many more copies
_CLIENT_BYTES_MAX: Final = 4 * 1024 * 1024  # of all copies that wait for one client


class Publication(msgspec.Struct):
    """Consecutive messages of a client with one subject, and QoS 1 or 2."""

    client: Client
    messages: Sequence[Message]
    qos: int
    sender: bytes  # the address of the publisher's session
    done: Done
    once_id: bytes = b""  # see `Copy`


class _Fanout(msgspec.Struct, eq=False):
    """Consecutive publications of a client to the same sessions, until all parts are stored."""

    client: Client
    ways: list[Way]
    waiting: list[Done]  # one for each publication
    number: int  # orders the copies in a batch
    copies: list[Copy]  # one for each message, without queues
    size_bytes: int  # in memory
    work_bytes: int  # in all queues
    parts: int  # that are not finished
    failure: Mq9Error | None = None  # the first one


class _Part(msgspec.Struct, eq=False):
    """The copies of a fanout for one slot: each of its messages for each of `queues`."""

    fanout: _Fanout
    queues: list[tuple[bytes, int]]
    pattern: str  # see `Copy`
    # The next batch continues at these positions in `fanout.copies` and in `queues`.
    next_copy: int = 0
    next_queue: int = 0


_Lane = dict[str, deque[_Part]]  # by account; in round-robin order


def _size_of(copy: Copy) -> int:
    return _COPY_BYTES + len(copy.lines) + len(copy.payload)


def _take_batch(lane: _Lane) -> tuple[list[Copy], list[_Part]]:
    """Take the next batch from a lane. Return its copies, and the parts that it finishes.

    The accounts are served round-robin, with one message each. The copies are in the order of
    publication.
    """
    numbered: list[tuple[int, Copy]] = []
    finished: list[_Part] = []
    copies_left = _BATCH_COPIES
    bytes_left = _BATCH_BYTES
    while lane and copies_left > 0 and bytes_left > 0:
        account = next(iter(lane))
        parts = lane.pop(account)
        part = parts[0]
        copy = part.fanout.copies[part.next_copy]
        size_bytes = _size_of(copy)
        queues_left = len(part.queues) - part.next_queue
        count = min(queues_left, copies_left, bytes_left // size_bytes + 1)
        queues = part.queues[part.next_queue : part.next_queue + count]
        if queues:
            addressed = replace(copy, queues=queues, pattern=part.pattern)
            numbered.append((part.fanout.number, addressed))
        copies_left -= count + _MESSAGE_COPIES
        bytes_left -= size_bytes * count

        if count < queues_left:
            part.next_queue += count
        elif copy is not part.fanout.copies[-1]:
            part.next_copy += 1
            part.next_queue = 0
        else:
            finished.append(parts.popleft())
        if parts:
            lane[account] = parts  # behind the other accounts
    numbered.sort(key=itemgetter(0))
    return [copy for _, copy in numbered], finished


@holds(for_requests="waiting_bytes _lanes _held _work")
class CopySender:
    """Sends copies of publications to the queues of persistent sessions.

    `waiting_bytes` is the memory of the messages that wait. If it is high, the broker stops reading
    all clients.

    A slot is in `_lanes` exactly while a batch for it is scheduled or on its way.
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
        self._steps = host.steps
        self._slowed = slowed
        self._groups_of = groups_of
        self._work: dict[int, int] = {}  # the sum of `work_bytes`, by client
        self._last_targets: Targets | None = None
        # the latest fanout, while none of its copies has left
        self._open_fanout: _Fanout | None = None
        self._numbers = itertools.count()
        self._lanes: dict[int, _Lane] = {}  # by slot
        # the sizes and the next steps of publications, until `is_current`
        self._held: list[tuple[int, Done]] = []

    @property
    def is_current(self) -> bool:
        """Whether a publication can proceed without `hold`.

        It can if the broker knows every session and stream that must get a copy, and no earlier
        publication is held.
        """
        return self._host.brokers.is_current and not self._held

    def hold(self, message: Message, then: Done) -> None:
        """Call `then` when the broker knows all sessions and streams.

        It gets an error if that takes too long. The calls keep their order.
        """
        size_bytes = _COPY_BYTES + len(message.header) + len(message.payload)
        self._held.append((size_bytes, then))
        self.waiting_bytes += size_bytes
        if len(self._held) == 1:
            self._host.brokers.when_current(self._release)

    def _release(self, failure: Mq9Error | None) -> None:
        for size_bytes, then in self._held:  # a call can append one
            self.waiting_bytes -= size_bytes
            then(failure)
        self._held = []

    def add(self, publication: Publication, groups: set[bytes] | None = None) -> int:
        """Send a copy to each session with a matching filter, and return their number.

        A shared subscription counts as one session. `DeviceTerms` describes `groups`.
        """
        directory = self._host.directory
        subject = publication.messages[0].subject
        targets = directory.match(subject, publication.sender) if directory.count else None
        # Only the subject of an MQTT client is sure to have a topic.
        if targets is None or (not publication.sender and to_topic(subject) is None):
            publication.done(None)
            return 0
        ways = targets.ways(publication.qos)
        count = len(targets.routes) + len(targets.groups)
        if targets.groups:
            served = self._groups_of(subject) if groups is None else groups
            # This must be a new list, because `targets` caches the first one.
            ways = ways + self._shared_ways(publication, targets, served)
        # Consecutive publications with the same targets share their lists of queues.
        new_entries = len(ways) if targets is self._last_targets else count
        self._last_targets = targets
        if ways:
            self._begin(publication, ways, count, _SLOT_BYTES * new_entries)
        else:
            publication.done(None)
        return count

    def add_one(self, publication: Publication, address: bytes, pattern: str) -> None:
        """Send a copy for one filter of one session."""
        slot = self._host.brokers.slot_of(address)
        way = (slot, [(address, publication.qos)], pattern)
        self._begin(publication, [way], count=1, lists_bytes=_SLOT_BYTES)

    def _shared_ways(
        self, publication: Publication, targets: Targets, served: set[bytes]
    ) -> list[Way]:
        """Return a way to one member of each shared subscription whose members are all offline.

        `served` names the other groups. Their connected members queue the message themselves.
        """
        # A repeated publication with QoS 2 must select the same member.
        choice = crc32(publication.once_id or b"%d" % next(self._numbers))
        ways: list[Way] = []
        for name, members in targets.groups.items():
            if name not in served:
                member = members[choice % len(members)]
                qos = min(member.entry.qos, publication.qos)
                ways.append((member.slot, [(member.entry.address, qos)], member.entry.pattern))
        if served:
            # Ways without queues make the confirmation wait for the copies that members on this
            # broker have begun.
            ways += [(slot, [], "") for slot in targets.shared_slots if slot in self._lanes]
        return ways

    def _begin(
        self, publication: Publication, ways: list[Way], count: int, lists_bytes: int
    ) -> None:
        """Add a publication for `count` sessions to the open fanout if it fits, or to a new one.

        `lists_bytes` is the memory of `ways`.
        """
        now_ms = self._host.clock.wall_ms()
        client = publication.client
        fanout = self._open_fanout
        if (
            fanout is None
            or fanout.ways is not ways
            or fanout.client is not client
            or len(fanout.copies) >= MQTT_RUN_MAX
        ):
            fanout = self._open_fanout = _Fanout(
                client=client,
                ways=ways,
                waiting=[],
                number=next(self._numbers),
                copies=[],
                size_bytes=0,
                work_bytes=0,
                parts=len(ways),
            )
            self._enter_lanes(fanout)
        size_bytes = 0
        for message in publication.messages:
            copy = copy_of(message, now_ms, publication.once_id)
            fanout.copies.append(copy)
            size_bytes += _size_of(copy)
        fanout.waiting.append(publication.done)
        self._count_bytes(fanout, size_bytes + lists_bytes, size_bytes * count)

    def _enter_lanes(self, fanout: _Fanout) -> None:
        account = fanout.client.account.name
        for slot, queues, pattern in fanout.ways:
            if slot not in self._lanes:
                self._lanes[slot] = defaultdict(deque)
                self._steps.run_later(account, partial(self._send, slot))
            self._lanes[slot][account].append(_Part(fanout, queues, pattern))

    def _count_bytes(self, fanout: _Fanout, size_bytes: int, more_work_bytes: int) -> None:
        """Add to the bytes that wait, or subtract from them, and slow or resume the publisher."""
        self.waiting_bytes += size_bytes
        fanout.size_bytes += size_bytes
        fanout.work_bytes += more_work_bytes
        client_id = fanout.client.id
        work_bytes = self._work.pop(client_id, 0) + more_work_bytes
        if work_bytes:
            self._work[client_id] = work_bytes
        if work_bytes > _CLIENT_BYTES_MAX:
            self._slowed.setdefault(client_id, [])
        elif client_id in self._slowed:
            for resume in self._slowed.pop(client_id):
                resume()

    def _send(self, slot: int) -> None:
        self._open_fanout = None
        copies, finished = _take_batch(self._lanes[slot])
        brokers = self._host.brokers
        # Only a cluster repeats requests, and needs an idempotency id.
        batch_id = b"%x.%x" % (self._host.process, next(self._numbers)) if brokers.node else b""
        brokers.request(slot, Store(batch_id, copies), partial(self._on_stored, slot, finished))

    def _on_stored(
        self, slot: int, parts: list[_Part], failure: Mq9Error | None, _: Result
    ) -> None:
        """Schedule the next batch of a slot, and confirm the publications that are complete."""
        lane = self._lanes[slot]
        if failure is not None:  # The whole lane fails, so that no message overtakes this batch.
            parts += itertools.chain(*lane.values())
            lane.clear()
            self._open_fanout = None
        if lane:
            self._steps.run_later(next(iter(lane)), partial(self._send, slot))
        else:
            del self._lanes[slot]
        for part in parts:
            fanout = part.fanout
            fanout.parts -= 1
            fanout.failure = fanout.failure or failure
            if not fanout.parts:
                self._count_bytes(fanout, -fanout.size_bytes, -fanout.work_bytes)
                for done in fanout.waiting:
                    done(fanout.failure)
