"""Connects the MQTT sessions (sessions.py) of all brokers of a cluster.

The leader of a slot stores its sessions. Every broker caches the filters of all slots, because the
broker of a publisher decides which sessions get a copy. Four requests serve this:

    REQUEST   to a leader: opens, changes or checks sessions, or stores copies. It is repeated if
              the leader changes
    TELL      to all brokers: filters have changed, or a session has a new connection
    READ      to a leader: returns the filters of a slot, after a gap in their versions, a lost
              link or a change of the leader
    PROCESS   to any broker: returns the id of its process. A leader polls the brokers of its
              sessions' connections with it, and a broker revalidates its cache with it

A publication is confirmed only while the cache is *current*: no slot is in doubt, and the cache
was revalidated within `_TRUST_S`. A leader answers a revalidation or a READ only when its own link
to the asking broker has carried all earlier messages. So that broker has every earlier TELL, and
also knows the streams of the leader (jetstream/streams/directory.py).

A cluster without MQTT clients sends nothing.

A SUBACK waits until all linked brokers have its TELL.

The cache needs no lease, because a leader waits for a silent broker as long as a revalidation is
valid. Waiting for the link to close would not work, because its ends notice that at different
times.
"""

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
    Process,
    Replied,
    Result,
    SessionRequest,
    Store,
    Version,
)
from broker_node.protocols.mqtt.sessions.sessions import MqttSessions
from mq9.common.config.limits import (
    FORWARD_RETRY_S,
    MQTT_ANNOUNCE_WAIT_S,
    MQTT_BROKER_LOST_S,
    MQTT_LEADER_WAIT_S,
    MQTT_RETRY_S,
    STREAM_DIRECTORY_WAIT_S,
)
from mq9.errors import Mq9Error, error

REQUEST: Final = b"$mq9.IN.MQTT.REQUEST"
TELL: Final = b"$mq9.IN.MQTT.TELL"
READ: Final = b"$mq9.IN.MQTT.READ"
PROCESS: Final = b"$mq9.IN.MQTT.PROCESS"

# After this time, a leader confirms a filter or a stream without waiting for a silent broker. So a
# revalidation is valid only this long.
_TRUST_S: Final = min(MQTT_ANNOUNCE_WAIT_S, STREAM_DIRECTORY_WAIT_S)

_EncodedReplied = Callable[[Mq9Error | None, bytes], None]
_encode: Final = msgspec.msgpack.encode
_requests: Final = msgspec.msgpack.Decoder(SessionRequest)
_results: Final = msgspec.msgpack.Decoder(Result)
# The body of a TELL: the updates, and whether the link is new.
_updates: Final = msgspec.msgpack.Decoder(tuple[list[Update], bool])
# The body of a READ: the asking broker, and the version that it has.
_read_requests: Final = msgspec.msgpack.Decoder(tuple[str, Version])
# The reply to a READ. The entries are None if the asking broker has them already.
_read_replies: Final = msgspec.msgpack.Decoder(tuple[Version, list[Entry] | None])


class _Reading:
    """A request for the filters of a slot."""

    __slots__ = ("is_outdated", "updates")

    def __init__(self) -> None:
        # The updates that have arrived meanwhile. The reply comes on another link, and can be older
        # than they are.
        self.updates: list[Update] = []
        self.is_outdated = False  # a reason to read the slot again has arisen meanwhile


@holds(for_requests="_updates _on_told _readings _on_current _held_replies")
class SessionBrokers:
    """The `Brokers` of a cluster. `handlers` contains the functions for their requests.

    A slot has at most one READ in progress. The cached version of a slot advances only without a
    gap, so the cache has all changes up to that version.
    """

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
        self._on_told: list[Callable[[], None]] = []  # wait until all brokers have `_updates`
        # by broker: see `_after_earlier_messages`
        self._held_replies: dict[str, list[tuple[_EncodedReplied, bytes]]] = {}
        self._readings: dict[int, _Reading] = {}  # by slot
        # slots whose filters may be incomplete; None: no publisher has asked yet
        self._doubtful: set[int] | None = None
        # leaders that have not answered the revalidation yet
        self._awaited_leaders: set[str] = set()
        self._trusted_until_s = 0.0
        self._on_current: list[Done] = []
        self._is_watching = False
        self._silent_since_s: dict[Process, float] = {}
        on_read: Callable[..., None] = partial(self._run_as_step, self._on_read)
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

    def slot_of(self, address: bytes) -> int:
        return slot_of(address, self._view.slots)

    def epoch(self, slot: int) -> int:
        return self._view.epoch(slot)

    def shortage(self, slot: int) -> str:
        return self._view.shortage(slot)

    # --- Requests to leaders ----------------------------------------------------------------------

    def request(self, slot: int, request: SessionRequest, done: Replied) -> None:
        def on_replied(failure: Mq9Error | None, body: bytes) -> None:
            done(failure, NO_RESULT if failure is not None else _results.decode(body))

        self._ask(slot, REQUEST, _encode(request), on_replied, self._now_s() + MQTT_LEADER_WAIT_S)

    def _ask(
        self,
        slot: int,
        subject: bytes,
        body: bytes,
        done: _EncodedReplied,
        until_s: float,
        pause_s: float = FORWARD_RETRY_S,
    ) -> None:
        """Send a request to the leader of a slot, and repeat it until `until_s`.

        It waits for a leader longer than other requests do, because a device would have to connect
        again.
        """

        def on_replied(failure: Mq9Error | None, reply: bytes) -> None:
            is_unavailable = failure is not None and failure.code == "UNAVAILABLE"
            if not is_unavailable or self._now_s() >= until_s or self.is_closed:
                done(failure, reply)
                return
            next_pause_s = longer(pause_s, FORWARD_RETRY_S)
            again = partial(self._ask, slot, subject, body, done, until_s, next_pause_s)
            self._hooks.call_later(pause_s, again)

        self._requests.request_slot(slot, subject, body, on_replied)

    def _on_request(self, slot: int, body: bytes, done: _EncodedReplied) -> None:
        request = _requests.decode(body)
        run = partial(
            self._host.served[slot].run,
            request,
            lambda failure, result: done(failure, _encode(result)),
        )
        if isinstance(request, Store):  # the batches of all slots can arrive together
            self._sessions.steps.run_later("", run)
        else:
            run()

    # --- Telling changes --------------------------------------------------------------------------

    def announce(self, update: Update, then: Callable[[], None] | None) -> None:
        if not self._updates:
            self._hooks.call_soon(self._tell)
        self._updates.append(update)
        if then is not None:
            self._on_told.append(then)

    def _tell(self) -> None:
        """Send the collected updates to all linked brokers. The others read the slots later."""
        body = _encode((self._updates, False))
        calls = self._on_told
        self._updates = []
        self._on_told = []
        # The empty name stands for this function, so that `finish` also runs without any links.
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

    def _on_tell(self, _slot: int, body: bytes, done: _EncodedReplied) -> None:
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
        if update.version <= known.version or self._is_led_here(slot):
            return
        self._directory.apply(slot, update.changes)
        if update.previous == known.version:
            known.version = update.version
        elif slot not in self._readings:
            self._read(slot)
        if slot in self._readings:
            self._readings[slot].updates.append(update)

    def _is_led_here(self, slot: int) -> bool:
        return self._requests.partitions_here.get(slot) is not None

    # --- Reading slots ----------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        return (
            not (self._doubtful or self._awaited_leaders) and self._now_s() < self._trusted_until_s
        )

    def when_current(self, done: Done) -> None:
        """Call `done` when the cache is current. The first call reads all slots."""
        self._on_current.append(done)
        if self._doubtful is None:
            self._doubtful = set()
            self._trusted_until_s = self._now_s() + _TRUST_S
            self._doubt(list(range(self._view.slots)))
        elif self._now_s() >= self._trusted_until_s and not self._awaited_leaders:
            self._revalidate()
        self._release_if_current()

    def _revalidate(self) -> None:
        """Ask each linked leader to confirm that this broker has all its updates."""
        self._trusted_until_s = self._now_s() + _TRUST_S
        leaders = self._view.leaders().values()
        self._awaited_leaders = {node for node in leaders if node in self._requests.linked_nodes}
        for node in list(self._awaited_leaders):
            on_replied = partial(self._on_revalidated, node)
            request = InternalRequest(PROCESS, self.node.encode(), on_replied)
            self._requests.request_node(node, request)

    def _on_revalidated(self, node: str, failure: Mq9Error | None, _: bytes) -> None:
        if failure is not None:
            self.on_link_down(node)
        self._awaited_leaders.discard(node)
        self._release_if_current()

    def _after_earlier_messages(self, node: str, done: _EncodedReplied, reply: bytes) -> None:
        """Reply when `node` has all earlier messages of this broker, even from this iteration."""
        if node in ("", self.node):
            done(None, reply)
            return
        if node not in self._held_replies:
            self._hooks.call_soon(partial(self._confirm_link, node))
        self._held_replies.setdefault(node, []).append((done, reply))

    def _confirm_link(self, node: str) -> None:
        """Send an empty TELL behind the earlier messages. Its reply releases the held replies."""
        replies = self._held_replies.pop(node)

        def on_replied(failure: Mq9Error | None, _: bytes) -> None:
            for done, reply in replies:
                done(failure, reply)

        self._requests.request_node(node, InternalRequest(TELL, _encode(([], False)), on_replied))

    def _release_if_current(self) -> None:
        if not (self._doubtful or self._awaited_leaders):
            self._release(None)

    def _release(self, failure: Mq9Error | None) -> None:
        waiting = self._on_current
        self._on_current = []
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
        has_publishers = self._doubtful is not None
        has_filters = slot in self._directory.slots and bool(self._directory.slot(slot).routes)
        if has_publishers and leader != self.node and self._view.link(leader) is None:
            self._doubt([slot])
        elif has_publishers or has_filters:
            self._read(slot)

    def _read(self, slot: int) -> None:
        """Ask the leader for the filters of a slot: at once, or after the READ in progress."""
        if slot in self._readings:
            self._readings[slot].is_outdated = True
        elif not self.is_closed:
            self._readings[slot] = _Reading()
            body = _encode((self.node, self._directory.slot(slot).version))
            on_replied = partial(self._run_as_step, self._on_filters, slot)
            self._ask(slot, READ, body, on_replied, self._now_s() + MQTT_LEADER_WAIT_S)

    def _run_as_step(self, call: Callable[..., None], *args: object) -> None:
        """Run a call interleaved with other work.

        The requests for all slots of a shard arrive together, and so do their replies.
        """
        self._host.steps.run("", partial(call, *args))

    def _on_read(self, slot: int, body: bytes, done: _EncodedReplied) -> None:
        node, version = _read_requests.decode(body)
        # A broker without a link would miss the next change.
        if node != self.node and node not in self._requests.linked_nodes:
            done(error("UNAVAILABLE", reason=f"there is no connection to broker {node}"), b"")
            return
        if not self._is_led_here(slot) or not self._host.served[slot].is_loaded:
            done(error("UNAVAILABLE", reason="the sessions of the slot are not loaded yet"), b"")
            return
        known = self._directory.slot(slot)
        is_up_to_date = known.version == version or node == self.node
        entries = None if is_up_to_date else known.entries()
        self._after_earlier_messages(node, done, _encode((known.version, entries)))

    def _on_filters(self, slot: int, failure: Mq9Error | None, body: bytes) -> None:
        """Apply the reply to a READ, and then the updates that have overtaken it."""
        reading = self._readings.pop(slot)
        if failure is not None:
            self._on_read_failed(slot, failure)
            return
        version, entries = _read_replies.decode(body)
        is_newer = version > self._directory.slot(slot).version
        if entries is not None and is_newer and slot not in self._host.served:
            self._directory.replace(slot, version, entries)
        for update in reading.updates:
            self._accept(update)
        if reading.is_outdated:
            self._read(slot)
        else:
            self._end_doubt(slot)

    def _on_read_failed(self, slot: int, failure: Mq9Error) -> None:
        """Fail the waiting publications and read again, unless the cached filters suffice.

        They suffice for a slot without a leader, because its filters cannot change.
        """
        is_doubtful = self._doubtful is not None and slot in self._doubtful
        was_never_read = self._directory.slot(slot).version == NO_VERSION
        if is_doubtful and (self._view.leader(slot) or was_never_read):
            self._hooks.call_later(FORWARD_RETRY_S, partial(self._read, slot))
            self._release(failure)
        else:
            self._end_doubt(slot)

    def _end_doubt(self, slot: int) -> None:
        if self._doubtful is not None:
            self._doubtful.discard(slot)
            self._release_if_current()

    # --- Brokers that fail ------------------------------------------------------------------------

    def watch_holders(self) -> None:
        if not self._is_watching:
            self._is_watching = True
            self._hooks.call_later(MQTT_RETRY_S, self._watch)

    def _watch(self) -> None:
        """Poll the other brokers whose connections hold sessions of this broker's slots.

        A process is lost if another one answers in its place, or none for MQTT_BROKER_LOST_S.
        """
        self._is_watching = False
        processes = {
            each
            for sessions in self._host.served.values()
            for each in sessions.holders
            if each.node != self.node
        }
        now_s = self._now_s()
        known = self._silent_since_s
        self._silent_since_s = {process: known.get(process, now_s) for process in processes}
        for process, since_s in list(self._silent_since_s.items()):
            if now_s - since_s >= MQTT_BROKER_LOST_S:
                self._on_lost(process)
            request = InternalRequest(PROCESS, b"", partial(self._on_polled, process))
            self._requests.request_node(process.node, request)
        if processes:
            self.watch_holders()

    def _on_process(self, _slot: int, body: bytes, done: _EncodedReplied) -> None:
        """Reply with the id of this process, after all earlier messages to the asking broker.

        The body is the name of a broker that revalidates its cache, or empty for a poll.
        """
        self._after_earlier_messages(body.decode(), done, _encode(self._host.process))

    def _on_polled(self, process: Process, failure: Mq9Error | None, body: bytes) -> None:
        if failure is not None:
            return  # `_watch` measures the silence.
        if body == _encode(process.id):
            self._silent_since_s.pop(process, None)
        else:
            self._on_lost(process)

    def _on_lost(self, process: Process) -> None:
        for slot, sessions in self._host.served.items():
            if self._is_led_here(slot):
                sessions.on_process_lost(process)
