"""The session of one MQTT connection, on the broker of its client.

The leader of the session's slot stores it (session_store.py). This side has a copy of the filters
and of the packet ids for QoS 2, and sends each change of them to the leader as a `Change`. A
session that is not persistent changes only in memory.

The connection ends its part with `close`. If the leader ends it, usually because a newer connection
has taken the session, `lose` tells the connection.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from typing import Final, Protocol

import msgspec

from broker_node.core import Done
from broker_node.protocols.mqtt.sessions.session_rows import (
    NO_VERSION,
    Change,
    End,
    Open,
    PacketIds,
    Replied,
    Result,
    Version,
)
from broker_node.protocols.mqtt.wire.packets import Filter, Publish, Reason
from mq9.common.config.limits import MQTT_RECEIVE_MAX, MQTT_SESSION_EXPIRY_S_MAX
from mq9.errors import Mq9Error, error

# The number of counters in `PacketIds.rounds`. Packet ids share them, but consecutive unconfirmed
# ids have different counters.
_ROUNDS: Final = MQTT_RECEIVE_MAX


class SessionOwner(Protocol):
    """What a session needs of `MqttSessions`."""

    def send(self, change: Change, done: Replied) -> None:
        """Send a change to the leader. The end of a connection is repeated until it is durable."""

    def forget(self, session: ConnectedSession) -> None: ...


class ConnectedSession:
    """The `Session` of interfaces.py, which describes the public fields.

    One change is on its way at a time, and later ones are merged into the next request. Only the
    change of `close` does not wait. For a persistent session, `filters` has only what the leader
    has confirmed. `on_lost` is called at most once.
    """

    __slots__ = (
        "_filters",
        "_has_will",
        "_is_sending",
        "_newest_stamp",
        "_on_lost",
        "_owner",
        "_queue_id",
        "_saved_ids",
        "_unsent",
        "_waiting",
        "address",
        "expiry_s",
        "filters",
        "has_existed",
        "holder",
        "is_open",
        "is_persistent",
        "last_id",
        "received",
        "released",
        "stamp",
        "stop_reason",
    )

    def __init__(
        self, owner: SessionOwner, request: Open, on_lost: Callable[[Reason], None]
    ) -> None:
        self.address = request.address
        self.holder = request.holder
        self.expiry_s = request.expiry_s
        self.is_open = False
        self.is_persistent = False
        self.has_existed = False
        self.stop_reason = ""
        self._filters: dict[str, Filter] = {}
        self.filters: Mapping[str, Filter] = self._filters
        self.received: set[int] = set()
        self.released: set[int] = set()
        self._owner = owner
        self._on_lost: Callable[[Reason], None] | None = on_lost
        self._has_will = request.will is not None
        self.stamp = NO_VERSION
        self._newest_stamp = NO_VERSION  # the highest stamp that the leader has announced
        self._queue_id = 0
        self.last_id = 0
        # as last sent to the leader; None: the session is not persistent
        self._saved_ids: PacketIds | None = None
        self._unsent: Change | None = None  # not sent yet
        self._waiting: list[Done] = []  # for this change
        self._is_sending = False

    @property
    def is_stored(self) -> bool:
        """Whether the leader knows the connection."""
        return self.is_persistent or self._has_will

    def begin(self, result: Result, done: Callable[[ConnectedSession], None]) -> None:
        """Take over the state of the session that the leader has given to this connection."""
        self.is_open = True
        self.stamp = result.stamp
        self._queue_id = result.queue_id
        self.last_id = result.last_id
        self.is_persistent = bool(result.queue_id)
        self.has_existed = result.has_existed
        self.stop_reason = result.stop_reason
        self._filters |= {wanted.pattern: wanted for wanted in result.filters}
        self.received = set(result.packet_ids.received)
        self.released = set(result.packet_ids.released)
        self._saved_ids = result.packet_ids if self.is_persistent else None
        done(self)
        self.on_taken(self._newest_stamp)

    def on_taken(self, stamp: Version) -> None:
        """Lose the session if a newer connection has taken it.

        This can be known before the reply to `Open`.
        """
        self._newest_stamp = max(self._newest_stamp, stamp)
        if self.stamp < self._newest_stamp:
            self.lose(Reason.SESSION_TAKEN_OVER)

    def lose(self, reason: Reason) -> None:
        """Tell the connection that the leader has ended its session, and fail waiting changes."""
        on_lost = self._on_lost
        if self.is_open and on_lost is not None:
            _, waiting = self._end()
            on_lost(reason)
            for done in waiting:
                done(_ended_error())

    def close(self, *, keeps_will: bool, expiry_s: int | None) -> None:
        if not self.is_open:
            return
        change, waiting = self._end()
        if not self.is_stored:
            return
        expiry_s = self.expiry_s if expiry_s is None else min(expiry_s, MQTT_SESSION_EXPIRY_S_MAX)
        change.end = End(keeps_will, expiry_s)
        if self._is_sending or self._has_new_ids():
            change.packet_ids = self._snapshot_ids()
        # This change does not wait, so that the next connection of the client cannot overtake it.
        self._owner.send(change, partial(self._on_changed, change, waiting))

    def _end(self) -> tuple[Change, list[Done]]:
        """Mark the session as closed, and return the unsent change with its callbacks."""
        self.is_open = False
        self._on_lost = None
        self._owner.forget(self)
        return self._take_unsent()

    # --- Changes ----------------------------------------------------------------------------------

    def subscribe(self, filters: Sequence[Filter], done: Done) -> None:
        """Add or replace filters.

        In a cluster, an unchanged filter goes to the leader too, because a former leader may not
        have told it to all brokers.
        """
        is_in_cluster = bool(self.holder.node)
        unchanged = (self._filters.get(each.pattern) == each for each in filters)
        if self.is_open and not is_in_cluster and all(unchanged):
            done(None)
        else:
            self._request({wanted.pattern: wanted for wanted in filters}, done)

    def unsubscribe(self, patterns: Sequence[str], done: Done) -> None:
        self._request(dict.fromkeys(patterns), done)

    def save_packet_ids(self, done: Done) -> None:
        self._request({}, done)

    def once_id(self, packet: Publish) -> bytes:
        """Return the idempotency id of a message with QoS 2.

        It is the same for each repetition, and changes when the packet id is used again.
        """
        if self._saved_ids is None:
            return b""
        uses = self._saved_ids.rounds.get(packet.packet_id % _ROUNDS, 0)
        identity = (self.address, self._queue_id, packet.packet_id, uses, packet.topic)
        digest = blake2b(msgspec.msgpack.encode(identity), digest_size=12)
        digest.update(packet.payload)
        return digest.hexdigest().encode()

    def _request(self, filters: dict[str, Filter | None], done: Done) -> None:
        """Change these filters, and save the packet ids. The value None removes a filter."""
        if not self.is_open:
            done(_ended_error())
        elif not self.is_persistent:
            self._apply(filters)
            done(None)
        else:
            if self._unsent is None:
                self._unsent = Change(self.address, self.holder)
            self._unsent.filters |= filters
            self._waiting.append(done)
            self._send()

    def _apply(self, filters: dict[str, Filter | None]) -> None:
        for pattern, wanted in filters.items():
            if wanted is None:
                self._filters.pop(pattern, None)
            else:
                self._filters[pattern] = wanted

    def _take_unsent(self) -> tuple[Change, list[Done]]:
        change = self._unsent or Change(self.address, self.holder)
        waiting = self._waiting
        self._unsent = None
        self._waiting = []
        return change, waiting

    def _has_new_ids(self) -> bool:
        saved = self._saved_ids
        if saved is None:
            return False
        return self.received != set(saved.received) or self.released != set(saved.released)

    def _snapshot_ids(self) -> PacketIds | None:
        """Return the packet ids for the leader, and count a use of each newly received id."""
        if self._saved_ids is not None:
            rounds = dict(self._saved_ids.rounds)
            for packet_id in self.received.difference(self._saved_ids.received):
                rounds[packet_id % _ROUNDS] = rounds.get(packet_id % _ROUNDS, 0) + 1
            self._saved_ids = PacketIds(tuple(self.received), tuple(self.released), rounds)
        return self._saved_ids

    def _send(self) -> None:
        if self._is_sending or self._unsent is None:
            return
        change, waiting = self._take_unsent()
        if self._has_new_ids():
            change.packet_ids = self._snapshot_ids()
        self._is_sending = True
        self._owner.send(change, partial(self._on_changed, change, waiting))

    def _on_changed(
        self, change: Change, waiting: list[Done], failure: Mq9Error | None, result: Result
    ) -> None:
        if result.lost:
            self.lose(Reason.SESSION_TAKEN_OVER)
            failure = _ended_error()
        elif failure is None:
            self._apply(change.filters)
        for done in waiting:
            done(failure)
        on_lost = self._on_lost
        is_state_unknown = failure is not None and (
            failure.code == "UNAVAILABLE" or change.packet_ids is not None
        )
        if is_state_unknown and on_lost is not None:
            # The client must connect again, which loads what the leader has stored.
            self.close(keeps_will=True, expiry_s=None)
            on_lost(Reason.SERVER_UNAVAILABLE)
        self._is_sending = False
        self._send()


def _ended_error() -> Mq9Error:
    return error("UNAVAILABLE", reason="this connection does not have the session any more")
