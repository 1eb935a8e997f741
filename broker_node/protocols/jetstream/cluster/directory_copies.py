"""Keeps the directory of streams (../streams/directory.py) the same on all brokers.

    a stream changes, or its slot opens   the leader sends the streams of the slot to all brokers
    a link opens                          each broker sends all that it knows, also of slots
                                          without a leader
    a reservation, or a new leader        a broker reads the slots from their leaders

The first two use the request TELL, and the third uses READ. Both carry whole slots with their
versions, and the higher version wins, so copies can arrive in any order. DESCRIBE asks a leader
for the configuration and the state of streams, which the directory does not have.

A cluster without streams sends nothing.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

import msgspec

from broker_node.core import Done, InternalRequest, ignore_result
from broker_node.core.cluster import ClusterView, InternalRequester
from broker_node.protocols.jetstream.streams.directory import Described, Directory, SlotStreams
from mq9.common.base.clock import Clock
from mq9.common.config.limits import FORWARD_RETRY_S, STREAM_DIRECTORY_WAIT_S
from mq9.errors import Mq9Error, error

TELL: Final = b"$mq9.IN.STREAMS.TELL"
READ: Final = b"$mq9.IN.STREAMS.READ"
DESCRIBE: Final = b"$mq9.IN.STREAMS.DESCRIBE"

_Replied = Callable[[Mq9Error | None, bytes], None]
_encode: Final = msgspec.msgpack.encode


class _Reading:
    """The state of one `refresh`: the missing slots, and the brokers that were asked."""

    def __init__(self, slots: int, deadline_s: float, done: Done) -> None:
        self.missing = set(range(slots))
        self.asked: set[str] = set()  # brokers that have not replied yet
        self.deadline_s = deadline_s
        self.done: Done | None = done

    def end(self, failure: Mq9Error | None) -> None:
        done = self.done
        self.done = None
        if done is not None:
            done(failure)


class DirectoryCopies:
    """The `OtherBrokers` of the directory. `handlers` contains the functions for their requests."""

    def __init__(
        self, directory: Directory, view: ClusterView, requests: InternalRequester, clock: Clock
    ) -> None:
        self._directory = directory
        self._hooks = directory.hooks
        self._view = view
        self._requests = requests
        self._clock = clock
        self._has_read_all = False
        self._is_repairing = False
        self._used: set[int] = set()  # slots that have had streams
        self._changed: set[int] = set()  # slots of this broker that the others do not know yet
        self.handlers = {TELL: self._on_tell, READ: self._on_read, DESCRIBE: self._on_describe}
        directory.others = self

    @property
    def is_complete(self) -> bool:
        return self._has_read_all

    def first_version(self, slot: int) -> tuple[int, int]:
        """Return the first version for a slot's directory: its epoch, and a number from the time.

        The time makes it higher than the versions of an earlier process in the same epoch.
        """
        return self._view.epoch(slot), self._clock.wall_ms() * 1000

    def replicas(self, slot: int) -> list[dict[str, object]]:
        states = sorted(
            self._view.replicas(slot),
            key=lambda each: (not each.is_reachable, not each.is_in_sync, each.node),
        )
        return [
            {
                "name": each.node,
                "peer": each.node,
                "current": each.is_in_sync and each.is_reachable,
                "offline": not each.is_reachable,
                "active": max(round(each.behind_s * 1e9), 1),
                "lag": each.lag,
            }
            for each in states
        ]

    # --- Sending changes --------------------------------------------------------------------------

    def on_changed(self, slot: int) -> None:
        self._used.add(slot)
        if not self._changed:
            self._hooks.call_soon(self._tell_changes)
        self._changed.add(slot)

    def _tell_changes(self) -> None:
        if self._changed:
            self.when_known(lambda: None)

    def when_known(self, then: Callable[[], None]) -> None:
        """Send the changed slots to the other brokers, and call `then` when they have replied.

        The wait has a time limit. A link keeps the order, so a reply also confirms earlier changes.
        A broker without a link gets them later.
        """
        changed = self._changed
        self._changed = set()
        body = _encode([self._directory.slots[slot] for slot in changed])
        # The empty name stands for this call, so that the wait also ends without other brokers.
        waiting = {"", *self._requests.linked_nodes}

        def on_replied(node: str, *_: object) -> None:
            if node in waiting:
                waiting.remove(node)
                if not waiting:
                    timer.cancel()
                    then()

        def give_up() -> None:
            waiting.clear()
            then()

        timer = self._hooks.call_later(STREAM_DIRECTORY_WAIT_S, give_up)
        for node in waiting - {""}:
            self._requests.request_node(
                node, InternalRequest(TELL, body, partial(on_replied, node))
            )
        on_replied("")

    def on_link_up(self, node: str) -> None:
        """Send the known streams to a new link, whose broker may have missed changes."""
        if self._used:
            body = _encode([self._directory.slots[slot] for slot in self._used])
            self._requests.request_node(node, InternalRequest(TELL, body, ignore_result))

    def _on_tell(self, _slot: int, body: bytes, done: _Replied) -> None:
        copies = msgspec.msgpack.decode(body, type=list[SlotStreams])
        self._used.update(copy.slot for copy in copies)
        self._accept(copies)
        done(None, b"")

    def _accept(self, copies: Iterable[SlotStreams]) -> None:
        """Use the newer copies, except for the slots that this broker serves."""
        directory = self._directory
        for copy in copies:
            known = directory.slots.get(copy.slot)
            is_served = copy.slot in directory.served
            if known is None or (copy.version > known.version and not is_served):
                directory.replace(copy)
                if copy.streams:
                    self._used.add(copy.slot)

    # --- Reading all slots ------------------------------------------------------------------------

    def on_leader(self, slot: int) -> None:
        """Schedule a repair of the directory, because a slot has a new leader.

        The former leader may have ended before it could send its last change.
        """
        if slot in self._used and not self._is_repairing:
            self._is_repairing = True
            self._hooks.call_later(FORWARD_RETRY_S, self._repair)

    def _repair(self) -> None:
        self._is_repairing = False
        self.refresh(ignore_result)

    def refresh(self, done: Done) -> None:
        deadline_s = self._clock.monotonic_s() + STREAM_DIRECTORY_WAIT_S
        self._read(_Reading(self._view.slots, deadline_s, done))

    def _read(self, reading: _Reading) -> None:
        """Ask the leaders of the missing slots, and repeat this until the reading ends."""
        if reading.done is None:
            return
        if self._clock.monotonic_s() >= reading.deadline_s:
            reason = f"{len(reading.missing)} slots have no broker at the moment, retry"
            reading.end(error("UNAVAILABLE", reason=reason))
            return
        for slot in reading.missing:
            if not self._view.leader(slot) and (shortage := self._view.shortage(slot)):
                reading.end(error("UNAVAILABLE", reason=shortage))
                return
        slots = self._directory.slots
        leaders = {self._view.leader(slot) for slot in reading.missing}
        for node in leaders - reading.asked - {"", self._view.node}:
            reading.asked.add(node)
            known = {slot: slots[slot].version for slot in reading.missing if slot in slots}
            self._requests.request_node(
                node, InternalRequest(READ, _encode(known), partial(self._on_slots, reading, node))
            )
        self._count(reading, self._served())
        if reading.done is not None:
            self._hooks.call_later(FORWARD_RETRY_S, partial(self._read, reading))

    def _served(self) -> list[int]:
        """The slots that no other broker can change at this moment."""
        return [
            slot
            for slot in self._directory.served
            if self._requests.partitions_here.get(slot) is not None
        ]

    def _on_read(self, _slot: int, body: bytes, done: _Replied) -> None:
        """Reply with the slots of this broker, and with the copies that the asking broker lacks."""
        known = msgspec.msgpack.decode(body, type=dict[int, tuple[int, int]])
        served = self._served()
        slots = self._directory.slots
        changed = [slots[slot] for slot in served if slots[slot].version != known.get(slot)]
        done(None, _encode((served, changed)))

    def _on_slots(
        self, reading: _Reading, node: str, failure: Mq9Error | None, body: bytes
    ) -> None:
        reading.asked.discard(node)
        if failure is None:
            served, copies = msgspec.msgpack.decode(body, type=tuple[list[int], list[SlotStreams]])
            self._accept(copies)
            # A partition here that has lost its lease is still open for a moment, and hides the
            # copy of its successor.
            self._count(reading, [slot for slot in served if slot not in self._directory.served])

    def _count(self, reading: _Reading, slots: Iterable[int]) -> None:
        """Note that these slots are read, and end the reading if none is missing."""
        reading.missing.difference_update(slots)
        if not reading.missing:
            self._has_read_all = True
            reading.end(None)

    # --- Descriptions -----------------------------------------------------------------------------

    def describe(self, names: list[str], done: Described, *, is_brief: bool) -> None:
        """Ask each slot for its streams. Those of a slot that fails or is late count as missing."""
        wanted = set(names)
        slots = self._directory.slots
        by_slot = {
            slot: list(own)
            for slot, known in slots.items()
            if (own := known.streams.keys() & wanted)
        }
        found: dict[str, Any] = {}
        missing: list[str] = []

        def on_replied(slot: int, failure: Mq9Error | None, body: bytes) -> None:
            if slot not in by_slot:  # too late
                return
            asked = by_slot.pop(slot)
            if failure is None:
                form = dict[str, Any] if is_brief else dict[str, msgspec.Raw]
                found.update(msgspec.json.decode(body, type=form))
            else:
                missing.extend(asked)
            if not by_slot:
                timer.cancel()
                done(found, sorted(missing))

        def give_up() -> None:
            for slot in list(by_slot):
                on_replied(slot, error("UNAVAILABLE", reason="the slot has no broker"), b"")

        if not by_slot:
            done(found, missing)
            return
        timer = self._hooks.call_later(STREAM_DIRECTORY_WAIT_S, give_up)
        for slot, asked in list(by_slot.items()):
            self._requests.request_slot(
                slot, DESCRIBE, _encode((asked, is_brief)), partial(on_replied, slot)
            )

    def _on_describe(self, slot: int, body: bytes, done: _Replied) -> None:
        names, is_brief = msgspec.msgpack.decode(body)
        self._directory.served[slot].describe(
            names,
            "",
            lambda found: done(None, msgspec.json.encode(found)),
            lambda failure: done(failure, b""),
            is_brief=is_brief,
        )
