"""The session of one MQTT connection, on the broker of its client. The leader of its slot stores it (session_store.py)."""

from __future__ import annotations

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
from mq9.errors import Mq9Error, error
from mq9.limits import MQTT_RECEIVE_MAX, MQTT_SESSION_EXPIRY_S_MAX

# packet ids share so many counters, so that consecutive unconfirmed ids have different ones
_ROUNDS: Final = MQTT_RECEIVE_MAX


class SessionOwner(Protocol):
    """What a session needs of `MqttSessions`."""

    def send(self, change: Change, done: Replied) -> None:
        """Send a change to the leader. The last one of a connection is repeated until it is durable."""

    def forget(self, session: ConnectedSession) -> None: ...


class ConnectedSession:
    """The `Session` of interfaces.py. It has one request on its way, and collects later changes for the next one."""

    __slots__ = (
        "_change",
        "_filters",
        "_has_will",
        "_is_sending",
        "_newest",
        "_on_lost",
        "_owner",
        "_queue_id",
        "_saved",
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
        # of this connection, and of the latest one that is known
        self.stamp = self._newest = NO_VERSION
        self._queue_id = self.last_id = 0
        self._saved: PacketIds | None = None
        self._change: Change | None = None  # not sent yet
        self._waiting: list[Done] = []  # for this change
        self._is_sending = False

    @property
    def is_stored(self) -> bool:
        """Whether the leader knows the connection."""
        return self.is_persistent or self._has_will

    def begin(self, result: Result, done: Callable[[ConnectedSession], None]) -> None:
        """Take over the state of the session that the leader has given to this connection."""
        self.is_open, self.stamp, self._queue_id, self.last_id = (
            True,
            result.stamp,
            result.queue_id,
            result.last_id,
        )
        self.is_persistent, self.has_existed, self.stop_reason = (
            bool(result.queue_id),
            result.has_existed,
            result.stop_reason,
        )
        self._filters |= {wanted.pattern: wanted for wanted in result.filters}
        self.received, self.released = (
            set(result.packet_ids.received),
            set(result.packet_ids.released),
        )
        self._saved = result.packet_ids if self.is_persistent else None
        done(self)
        self.on_taken(self._newest)

    def on_taken(self, stamp: Version) -> None:
        """Lose the session if a newer connection has taken it.

        This can be known before the reply to `Open`.
        """
        self._newest = max(self._newest, stamp)
        if self.stamp < self._newest:
            self.lose(Reason.SESSION_TAKEN_OVER)

    def lose(self, reason: Reason) -> None:
        """Tell the connection that the leader has ended its session, and fail waiting changes."""
        on_lost = self._on_lost
        if self.is_open and on_lost is not None:
            waiting = self._end()[1]
            on_lost(reason)
            for done in waiting:
                done(_ended())

    def close(self, *, keeps_will: bool, expiry_s: int | None) -> None:
        if not self.is_open:
            return
        change, waiting = self._end()
        # at once, so that the next connection of the client does not overtake it
        if self.is_stored:
            change.end = End(
                keeps_will,
                self.expiry_s if expiry_s is None else min(expiry_s, MQTT_SESSION_EXPIRY_S_MAX),
            )
            change.packet_ids = (
                self._packet_ids() if self._is_sending or self._has_new_ids() else None
            )
            self._owner.send(change, partial(self._on_changed, change, waiting))

    def _end(self) -> tuple[Change, list[Done]]:
        self.is_open, self._on_lost = False, None
        self._owner.forget(self)
        return self._take()

    # --- Changes --------------------------------------------------------------------------------------------------

    def subscribe(self, filters: Sequence[Filter], done: Done) -> None:
        """Add or replace filters.

        In a cluster, an unchanged filter goes to the leader too, because a former leader may not
        have told it to all brokers.
        """
        if (
            self.is_open
            and not self.holder.node
            and all(self._filters.get(each.pattern) == each for each in filters)
        ):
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
        if self._saved is None:
            return b""
        count = self._saved.rounds.get(packet.packet_id % _ROUNDS, 0)
        digest = blake2b(
            msgspec.msgpack.encode(
                (self.address, self._queue_id, packet.packet_id, count, packet.topic)
            ),
            digest_size=12,
        )
        digest.update(packet.payload)
        return digest.hexdigest().encode()

    def _request(self, filters: dict[str, Filter | None], done: Done) -> None:
        if not self.is_open:
            done(_ended())
        elif not self.is_persistent:
            self._apply(filters)
            done(None)
        else:
            self._change = self._change or Change(self.address, self.holder)
            self._change.filters |= filters
            self._waiting.append(done)
            self._send()

    def _apply(self, filters: dict[str, Filter | None]) -> None:
        for pattern, wanted in filters.items():
            if wanted is None:
                self._filters.pop(pattern, None)
            else:
                self._filters[pattern] = wanted

    def _take(self) -> tuple[Change, list[Done]]:
        taken = self._change or Change(self.address, self.holder), self._waiting
        self._change, self._waiting = None, []
        return taken

    def _has_new_ids(self) -> bool:
        saved = self._saved
        return saved is not None and (
            self.received != set(saved.received) or self.released != set(saved.released)
        )

    def _packet_ids(self) -> PacketIds | None:
        if self._saved is not None:
            rounds = dict(self._saved.rounds)
            for packet_id in self.received.difference(self._saved.received):
                rounds[packet_id % _ROUNDS] = rounds.get(packet_id % _ROUNDS, 0) + 1
            self._saved = PacketIds(tuple(self.received), tuple(self.released), rounds)
        return self._saved

    def _send(self) -> None:
        if self._is_sending or self._change is None:
            return
        change, waiting = self._take()
        change.packet_ids = self._packet_ids() if self._has_new_ids() else None
        self._is_sending = True
        self._owner.send(change, partial(self._on_changed, change, waiting))

    def _on_changed(
        self, change: Change, waiting: list[Done], failure: Mq9Error | None, result: Result
    ) -> None:
        if result.lost:
            self.lose(Reason.SESSION_TAKEN_OVER)
            failure = _ended()
        elif failure is None:
            self._apply(change.filters)
        for done in waiting:
            done(failure)
        on_lost = self._on_lost
        if (
            failure is not None
            and on_lost is not None
            and (failure.code == "UNAVAILABLE" or change.packet_ids is not None)
        ):
            # it is not known what is stored: the client must connect again
            self.close(keeps_will=True, expiry_s=None)
            on_lost(Reason.SERVER_UNAVAILABLE)
        self._is_sending = False
        self._send()


def _ended() -> Mq9Error:
    return error("UNAVAILABLE", reason="this connection does not have the session any more")
