"""Connects the MQTT sessions (protocols/mqtt/sessions/sessions.py) of all brokers.

    a connection, or a publication                  a request to the leader of the slot, repeated if the leader changes
    filters change, or a session has a new client   the leader tells all brokers
    a gap in the versions, or a new leader          a broker reads the filters of the slot
    a connection of another broker has a session    the leader asks every second which process runs there
    a publication needs a confirmation              its broker asks the leaders whether it has all that they have told

A leader answers this question, and a request for filters, only when its own link to the other broker has carried all earlier
messages. So the other broker also knows the streams of the leader (jetstream/streams/directory.py).

A cluster without MQTT clients sends nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from broker_node.core import Done, InternalRequest, LoopHooks, holds, ignore_result, slot_of
from broker_node.core.cluster import ClusterView, InternalRequester
from broker_node.protocols.mqtt.pacing import longer
from broker_node.protocols.mqtt.sessions.session_filters import Entry
from broker_node.protocols.mqtt.sessions.session_host import Update
from broker_node.protocols.mqtt.sessions.session_rows import (
    NO_RESULT,
    NO_VERSION,
    Replied,
    Result,
    SessionRequest,
    Store,
    Version,
)
from broker_node.protocols.mqtt.sessions.session_store import Process
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from mq9.errors import Mq9Error, error
from mq9.limits import (
    FORWARD_RETRY_S,
    MQTT_ANNOUNCE_WAIT_S,
    MQTT_BROKER_LOST_S,
    MQTT_LEADER_WAIT_S,
    MQTT_RETRY_S,
    STREAM_DIRECTORY_WAIT_S,
)

REQUEST: Final = b"$mq9.IN.MQTT.REQUEST"
TELL: Final = b"$mq9.IN.MQTT.TELL"
READ: Final = b"$mq9.IN.MQTT.READ"
PROCESS: Final = b"$mq9.IN.MQTT.PROCESS"

# After this time, a leader confirms a filter or a stream without a silent broker. So its answer is valid only this long.
_TRUST_S: Final = min(MQTT_ANNOUNCE_WAIT_S, STREAM_DIRECTORY_WAIT_S)

_Encoded = Callable[[Mq9Error | None, bytes], None]
_encode: Final = msgspec.msgpack.encode
_requests: Final = msgspec.msgpack.Decoder(SessionRequest)
_results: Final = msgspec.msgpack.Decoder(Result)
_updates: Final = msgspec.msgpack.Decoder(tuple[list[Update], bool])
_readers: Final = msgspec.msgpack.Decoder(tuple[str, Version])
_filters: Final = msgspec.msgpack.Decoder(tuple[Version, list[Entry] | None])


class _Reading:
    """A request for the filters of a slot."""

    __slots__ = ("is_outdated", "updates")

    def __init__(self) -> None:
        # that have arrived meanwhile; the reply comes on another link
        self.updates: list[Update] = []
        self.is_outdated = False  # a link has closed meanwhile


@holds(for_requests="_updates _on_told _readings _on_current _held_replies")
class SessionBrokers:
    """The `Brokers` of a cluster. `handlers` contains the functions for their requests."""

    def __init__(
        self,
        sessions: MqttSessions,
        view: ClusterView,
        requests: InternalRequester,
        hooks: LoopHooks,
    ) -> None:
        self.is_closed = False
        self._sessions = sessions
        self._host = sessions.host
        self._directory = sessions.directory
        self._now_s = sessions.host.clock.monotonic_s
        self._view = view
        self._requests = requests
        self._hooks = hooks
        self._updates: list[Update] = []  # not sent yet
        self._on_told: list[Callable[[], None]] = []
        # by broker: see `_after_earlier_messages`
        self._held_replies: dict[str, list[tuple[_Encoded, bytes]]] = {}
        self._readings: dict[int, _Reading] = {}
        # slots whose filters may be incomplete; None: no publisher has asked yet
        self._doubtful: set[int] | None = None
        # leaders that have not answered whether this broker has everything
        self._asked: set[str] = set()
        self._trusted_until_s = 0.0
        self._on_current: list[Done] = []
        self._is_watching = False
        self._silent_since_s: dict[Process, float] = {}
        on_read: Callable[..., None] = partial(self._in_turn, self._on_read)
        self.handlers = {
            REQUEST: self._on_request,
            TELL: self._on_tell,
            READ: on_read,
            PROCESS: self._on_process,
        }
        sessions.host.brokers = self

    @property
    def node(self) -> str:
        return self._view.node

    @property
    def feature_level(self) -> int:
        return self._view.feature_level

    def slot_of(self, address: bytes) -> int:
        return slot_of(address, self._view.slots)

    def epoch(self, slot: int) -> int:
        return self._view.epoch(slot)

    def shortage(self, slot: int) -> str:
        return self._view.shortage(slot)

    # --- Requests to leaders --------------------------------------------------------------------------------------

    def request(self, slot: int, request: SessionRequest, done: Replied) -> None:
        def on_replied(failure: Mq9Error | None, body: bytes) -> None:
            done(failure, NO_RESULT if failure is not None else _results.decode(body))

        self._ask(slot, REQUEST, _encode(request), on_replied, self._now_s() + MQTT_LEADER_WAIT_S)

    def _ask(
        self,
        slot: int,
        subject: bytes,
        body: bytes,
        done: _Encoded,
        until_s: float,
        pause_s: float = FORWARD_RETRY_S,
    ) -> None:
        """Send a request to the leader of a slot, and repeat it until `until_s`.

        It waits for a leader longer than other requests do, because a device would have to connect
        again.
        """

        def on_replied(failure: Mq9Error | None, reply: bytes) -> None:
            if (
                failure is not None
                and failure.code == "UNAVAILABLE"
                and self._now_s() < until_s
                and not self.is_closed
            ):
                again = partial(
                    self._ask, slot, subject, body, done, until_s, longer(pause_s, FORWARD_RETRY_S)
                )
                self._hooks.call_later(pause_s, again)
            else:
                done(failure, reply)

        self._requests.request_slot(slot, subject, body, on_replied)

    def _on_request(self, slot: int, body: bytes, done: _Encoded) -> None:
        request = _requests.decode(body)
        run = partial(
            self._host.served[slot].run,
            request,
            lambda failure, result: done(failure, _encode(result)),
        )
        if isinstance(request, Store):  # the batches of all slots can arrive together
            self._sessions.turns.run_later("", run)
        else:
            run()

    # --- Telling changes ------------------------------------------------------------------------------------------

    def announce(self, update: Update, then: Callable[[], None] | None) -> None:
        if not self._updates:
            self._hooks.call_soon(self._tell)
        self._updates.append(update)
        if then is not None:
            self._on_told.append(then)

    def _tell(self) -> None:
        """Send the collected updates to all linked brokers. The others read the slots later."""
        body, calls = _encode((self._updates, False)), self._on_told
        self._updates, self._on_told = [], []
        waiting = {"", *self._requests.linked_nodes}

        def finish() -> None:
            timer.cancel()
            for call in calls:
                call()
            calls.clear()

        def on_replied(node: str, *_: object) -> None:
            waiting.discard(node)
            if not waiting:
                finish()

        timer = self._hooks.call_later(MQTT_ANNOUNCE_WAIT_S, finish)
        for node in waiting - {""}:
            self._requests.request_node(
                node, InternalRequest(TELL, body, partial(on_replied, node))
            )
        on_replied("")

    def _state_of(self, slot: int) -> Update:
        """Return an update without changes. A broker with another version then reads the slot."""
        version = self._directory.slot(slot).version
        return Update(slot, version, version)

    def on_opened(self, slot: int) -> None:
        if self._directory.slot(slot).routes:
            self.announce(self._state_of(slot), None)

    def on_link_up(self, node: str) -> None:
        """Send the versions of the served slots to a broker that may have missed updates."""
        served = [slot for slot, sessions in self._host.served.items() if sessions.is_used]
        if served:
            body = _encode(([self._state_of(slot) for slot in served], True))
            self._requests.request_node(node, InternalRequest(TELL, body, ignore_result))

    def _on_tell(self, _slot: int, body: bytes, done: _Encoded) -> None:
        updates, is_new_link = _updates.decode(body)
        for update in updates:
            self._accept(update)
            self._sessions.on_interrupted(update.interrupted)
            if update.taken is not None:
                self._host.on_taken(*update.taken)
        if is_new_link:
            self._sessions.check_connections()
        done(None, b"")

    def _accept(self, update: Update) -> None:
        """Apply an update from the leader of a slot.

        After a gap in the versions, read the slot again. The changes apply even then, because the
        leader is about to confirm them.
        """
        slot = update.slot
        known = self._directory.slot(slot)
        if update.version <= known.version or self._requests.partitions_here.get(slot) is not None:
            return
        self._directory.apply(slot, update.changes)
        if update.previous == known.version:
            known.version = update.version
        elif slot not in self._readings:
            self._read(slot)
        if slot in self._readings:
            self._readings[slot].updates.append(update)

    # --- Reading slots --------------------------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        return not (self._doubtful or self._asked) and self._now_s() < self._trusted_until_s

    def when_current(self, done: Done) -> None:
        self._on_current.append(done)
        if self._doubtful is None:
            self._doubtful, self._trusted_until_s = set(), self._now_s() + _TRUST_S
            self._doubt(list(range(self._view.slots)))
        elif self._now_s() >= self._trusted_until_s and not self._asked:
            self._trusted_until_s = self._now_s() + _TRUST_S
            self._asked = {
                node
                for node in self._view.leaders().values()
                if node in self._requests.linked_nodes
            }
            for node in list(self._asked):
                request = InternalRequest(
                    PROCESS, self.node.encode(), partial(self._on_vouched, node)
                )
                self._requests.request_node(node, request)
        self._release_if_current()

    def _on_vouched(self, node: str, failure: Mq9Error | None, _: bytes) -> None:
        if failure is not None:
            self.on_link_down(node)
        self._asked.discard(node)
        self._release_if_current()

    def _after_earlier_messages(self, node: str, done: _Encoded, reply: bytes) -> None:
        """Reply when the other broker has all earlier messages of this one, also the changes of this turn."""
        if node in ("", self.node):
            done(None, reply)
            return
        if node not in self._held_replies:
            self._hooks.call_soon(partial(self._confirm_link, node))
        self._held_replies.setdefault(node, []).append((done, reply))

    def _confirm_link(self, node: str) -> None:
        replies = self._held_replies.pop(node)

        def on_replied(failure: Mq9Error | None, _: bytes) -> None:
            for done, reply in replies:
                done(failure, reply)

        self._requests.request_node(node, InternalRequest(TELL, _encode(([], False)), on_replied))

    def _release_if_current(self) -> None:
        if not (self._doubtful or self._asked):
            self._release(None)

    def _release(self, failure: Mq9Error | None) -> None:
        waiting, self._on_current = self._on_current, []
        for done in waiting:
            done(failure)

    def _doubt(self, slots: list[int]) -> None:
        """Read these slots again: their leaders may confirm filters that this broker misses."""
        if self._doubtful is not None:
            self._doubtful.update(slots)
            for slot in slots:
                self._read(slot)

    def on_link_down(self, node: str) -> None:
        """Doubt the slots of a broker to or from which a link has closed."""
        if self._doubtful is not None and not self.is_closed:
            self._doubt([slot for slot, leader in self._view.leaders().items() if leader == node])

    def on_leader(self, slot: int) -> None:
        """Read the filters of a slot again, because it has a new leader.

        The former leader may have ended before it could tell its last change.
        """
        leader = self._view.leader(slot)
        if self._doubtful is not None and leader != self.node and self._view.link(leader) is None:
            self._doubt([slot])
        elif self._doubtful is not None or (
            slot in self._directory.slots and self._directory.slot(slot).routes
        ):
            self._read(slot)

    def _read(self, slot: int) -> None:
        if slot in self._readings:
            self._readings[slot].is_outdated = True
        elif not self.is_closed:
            self._readings[slot] = _Reading()
            body = _encode((self.node, self._directory.slot(slot).version))
            self._ask(
                slot,
                READ,
                body,
                partial(self._in_turn, self._on_filters, slot),
                self._now_s() + MQTT_LEADER_WAIT_S,
            )

    def _in_turn(self, call: Callable[..., None], *args: object) -> None:
        """Run a call in turns with other work.

        The requests for all slots of a shard arrive together, and so do their replies.
        """
        self._host.turns.run("", partial(call, *args))

    def _on_read(self, slot: int, body: bytes, done: _Encoded) -> None:
        node, version = _readers.decode(body)
        # it would miss the next change
        if node != self.node and node not in self._requests.linked_nodes:
            done(error("UNAVAILABLE", reason=f"there is no connection to broker {node}"), b"")
        elif (
            self._requests.partitions_here.get(slot) is None
            or not self._host.served[slot].is_loaded
        ):
            done(error("UNAVAILABLE", reason="the sessions of the slot are not loaded yet"), b"")
        else:
            known = self._directory.slot(slot)
            entries = None if known.version == version or node == self.node else known.entries()
            self._after_earlier_messages(node, done, _encode((known.version, entries)))

    def _on_filters(self, slot: int, failure: Mq9Error | None, body: bytes) -> None:
        reading, known = self._readings.pop(slot), self._directory.slot(slot)
        if failure is None:
            version, entries = _filters.decode(body)
            if entries is not None and version > known.version and slot not in self._host.served:
                self._directory.replace(slot, version, entries)
            for update in reading.updates:
                self._accept(update)
        is_doubtful = self._doubtful is not None and slot in self._doubtful
        if (
            failure is not None
            and is_doubtful
            and (self._view.leader(slot) or known.version == NO_VERSION)
        ):
            self._hooks.call_later(FORWARD_RETRY_S, partial(self._read, slot))
            self._release(failure)
        elif failure is None and reading.is_outdated:
            self._read(slot)
        elif self._doubtful is not None:  # without a leader, the filters of a slot cannot change
            self._doubtful.discard(slot)
            self._release_if_current()

    # --- Brokers that fail ----------------------------------------------------------------------------------------

    def watch_holders(self) -> None:
        if not self._is_watching:
            self._is_watching = True
            self._hooks.call_later(MQTT_RETRY_S, self._watch)

    def _watch(self) -> None:
        self._is_watching = False
        processes = {
            each
            for sessions in self._host.served.values()
            for each in sessions.holders
            if each[0] != self.node
        }
        now_s, known = self._now_s(), self._silent_since_s
        self._silent_since_s = {process: known.get(process, now_s) for process in processes}
        for process, since_s in list(self._silent_since_s.items()):
            if now_s - since_s >= MQTT_BROKER_LOST_S:
                self._on_lost(process)
            self._requests.request_node(
                process[0], InternalRequest(PROCESS, b"", partial(self._on_answer, process))
            )
        if processes:
            self.watch_holders()

    def _on_process(self, _slot: int, body: bytes, done: _Encoded) -> None:
        """Reply with the id of this process, after all earlier messages to the asking broker.

        The body is the name of a broker that wants to know whether it has everything, or empty.
        """
        self._after_earlier_messages(body.decode(), done, _encode(self._host.process))

    def _on_answer(self, process: Process, failure: Mq9Error | None, body: bytes) -> None:
        if failure is None and body == _encode(process[1]):
            self._silent_since_s.pop(process, None)
        elif failure is None:
            self._on_lost(process)

    def _on_lost(self, process: Process) -> None:
        for slot, sessions in self._host.served.items():
            if self._requests.partitions_here.get(slot) is not None:
                sessions.on_process_lost(process)
