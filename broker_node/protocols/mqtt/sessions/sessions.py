"""The MQTT sessions as one broker sees them. A broker without an MQTT port has them too.

A session involves up to three brokers:

    that of its client       session_client.py    the session of one connection
    that of a publisher      session_filters.py   the filters of all sessions
                             session_copies.py    sends copies of publications to the queues
    the leader of its slot   session_store.py     stores the sessions
                             session_queue.py     their queues
                             session_wills.py     their wills

In a cluster, directory.py connects them, and replaces `_OneBroker`.
docs/design/protocols.md#mqtt-sessions explains the design.
"""

import itertools
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from broker_node.core import Client, Done, PublishOptions, holds, ignore_result
from broker_node.protocols.mqtt.mailbox_topics import remove_groups
from broker_node.protocols.mqtt.pacing import MqttSteps, longer
from broker_node.protocols.mqtt.publishing import DeviceTerms, publish_will
from broker_node.protocols.mqtt.sessions.session_client import ConnectedSession
from broker_node.protocols.mqtt.sessions.session_copies import CopySender, Publication
from broker_node.protocols.mqtt.sessions.session_host import SessionHost, Update
from broker_node.protocols.mqtt.sessions.session_queue import is_only_live
from broker_node.protocols.mqtt.sessions.session_rows import (
    NO_RESULT,
    NO_VERSION,
    Change,
    Check,
    End,
    Holder,
    Open,
    Replied,
    Result,
    SessionRequest,
    Version,
    Will,
    address_of,
)
from broker_node.protocols.mqtt.wire.messages import flags_in
from broker_node.protocols.mqtt.wire.packets import Publish, Reason
from mq9.common.config.limits import MQTT_RETRY_S, MQTT_SESSION_EXPIRY_S_MAX
from mq9.errors import Mq9Error, error
from mq9.nats.frames import Publish as Message

if TYPE_CHECKING:
    from broker_node.core import Broker
    from broker_node.protocols.mqtt.interfaces import Session

_INTERRUPTED_MAX: Final = 100_000  # 15 MB; the oldest ones are forgotten


class _OneBroker:
    """The `Brokers` outside a cluster."""

    node = ""
    is_current = True

    def __init__(self, host: SessionHost) -> None:
        self._served = host.served

    def shortage(self, slot: int) -> str:
        return ""

    def when_current(self, done: Done) -> None:
        done(None)

    def slot_of(self, address: bytes) -> int:
        return 0

    def epoch(self, slot: int) -> int:
        return 0

    def request(self, slot: int, request: SessionRequest, done: Replied) -> None:
        if slot in self._served:
            self._served[slot].run(request, done)
        else:
            done(error("UNAVAILABLE", reason="the broker is stopping"), NO_RESULT)

    def announce(self, update: Update, then: Callable[[], None] | None) -> None:
        if then is not None:
            then()

    def on_opened(self, slot: int) -> None:
        """Do nothing, because there is no other broker to tell."""

    def watch_holders(self) -> None:
        """Do nothing, because there are no connections of other brokers."""


class WantedSession(NamedTuple):
    """What a CONNECT says about its session."""

    client_id: str
    is_clean: bool
    expiry_s: int  # 0: the session ends with the connection
    will: Publish | None


@holds(for_requests="_unsaved_ends", for_clients="_connections")
class MqttSessions:
    """Opens the sessions of this broker's connections, and passes publications to all sessions.

    An address can have several connections here during a takeover. Each slot in `_unsaved_ends` has
    one `_probe` that is scheduled or on its way.

    QoS 2 messages from persistent sessions have idempotency keys. If a connection ends before
    PUBREC, its broker broadcasts the key, and all brokers remember the last 100,000, so a
    retransmission skips live subscribers. The session cannot store this, since it may already
    belong to the next connection.
    """

    has_replies = False  # for `Sink`

    def __init__(self, broker: Broker) -> None:
        self.steps = broker.parts.add(MqttSteps(broker.clock, broker.hooks))
        self.host = SessionHost(
            broker.clock,
            self.steps,
            self._publish_will,
            partial(remove_groups, broker),
            self._on_taken,
        )
        self.host.brokers = _OneBroker(self.host)
        self.directory = self.host.directory
        self.directory.on_changed = partial(broker.publisher.use, self)
        self.copies = broker.publisher.barrier = CopySender(
            self.host, broker.publisher.slowed, broker.core.queue_groups
        )
        self.broker = broker
        # The publications with QoS 2 whose connection has ended before the PUBREC: whether each is
        # stored, by `once_id`. A repetition of them skips the live subscribers.
        self.interrupted: OrderedDict[bytes, bool] = OrderedDict()
        self._numbers = itertools.count(1)
        # by address; also those that wait for `Open`
        self._connections: dict[bytes, list[ConnectedSession]] = {}
        self._unsaved_ends: dict[int, list[Change]] = {}  # by slot

    def stats(self) -> dict[str, int]:
        """Return the counters for monitoring.

        `stored` and `offline` count the persistent sessions in the slots of this broker.
        """
        host = self.host
        served = self.host.served.values()
        return {
            "stored": sum(each.stored for each in served),
            "offline": sum(each.offline for each in served),
            "filters": self.directory.count,
            "copies": host.copies,
            "dropped": host.dropped,
            "wills": host.wills,
        }

    # --- Connections ------------------------------------------------------------------------------

    def open(
        self,
        caller: Client,
        user: str,
        wanted: WantedSession,
        on_lost: Callable[[Reason], None],
        done: Callable[[Session | Mq9Error], None],
    ) -> None:
        """Begin or continue a session, and end its other connection."""
        client_id, is_clean, expiry_s, will = wanted
        brokers = self.host.brokers
        address = address_of(user, client_id)
        slot = brokers.slot_of(address)
        # If too few brokers run, the device would give up before the wait for a leader ends.
        if slot not in self.host.served and (cause := brokers.shortage(slot)):
            done(error("UNAVAILABLE", reason=cause))
            return
        author = None if caller.access is None else caller.access.author
        request = Open(
            address=address,
            holder=Holder(brokers.node, self.host.process, next(self._numbers)),
            is_clean=is_clean,
            expiry_s=min(expiry_s, MQTT_SESSION_EXPIRY_S_MAX),
            account=caller.account,
            author=author,
            will=None if will is None else Will(will, author, caller.actor),
            user=user,
            client_id=client_id,
        )
        session = ConnectedSession(self, request, on_lost)
        self._connections.setdefault(request.address, []).append(session)
        brokers.request(slot, request, partial(self._on_opened, session, done))

    def _on_opened(
        self,
        session: ConnectedSession,
        done: Callable[[Session | Mq9Error], None],
        failure: Mq9Error | None,
        result: Result,
    ) -> None:
        if failure is None:
            session.begin(result, done)
            return
        self.forget(session)
        if failure.code == "UNAVAILABLE":  # the leader may have stored the connection
            end = End(keeps_will=False, expiry_s=session.expiry_s)
            self._end_later(Change(session.address, session.holder, end=end))
        done(failure)

    def forget(self, session: ConnectedSession) -> None:
        sessions = self._connections[session.address]
        sessions.remove(session)
        if not sessions:
            del self._connections[session.address]

    def _on_taken(self, address: bytes, stamp: Version) -> None:
        for session in list(self._connections.get(address, ())):
            session.on_taken(stamp)

    def check_connections(self) -> None:
        """Ask the leaders whether the connections of this broker still have their sessions.

        This broker may have missed that they have lost them.
        """
        by_slot: dict[int, list[ConnectedSession]] = {}
        for address, sessions in self._connections.items():
            for session in sessions:
                if session.is_open and session.is_stored:
                    by_slot.setdefault(self.host.brokers.slot_of(address), []).append(session)
        for slot, sessions in by_slot.items():
            check = Check([(session.address, session.holder) for session in sessions])
            self.host.brokers.request(slot, check, partial(_on_checked, sessions))

    # --- Changes ----------------------------------------------------------------------------------

    def send(self, change: Change, done: Replied) -> None:
        """Send a change to the leader. The end of a connection is repeated after a failure."""

        def on_replied(failure: Mq9Error | None, result: Result) -> None:
            can_retry = failure is not None and failure.code != "STORAGE_FAILED"
            if change.end is not None and can_retry:
                self._end_later(
                    Change(change.address, change.holder, {}, change.packet_ids, change.end)
                )
            done(failure, result)

        self.host.brokers.request(self.host.brokers.slot_of(change.address), change, on_replied)

    def _end_later(self, change: Change) -> None:
        """Keep the end of a connection for a later attempt to tell the leader.

        Until the leader knows that the connection has ended, the session does not expire.
        """
        slot = self.host.brokers.slot_of(change.address)
        if slot not in self._unsaved_ends:
            self.broker.hooks.call_later(MQTT_RETRY_S, partial(self._probe, slot))
        self._unsaved_ends.setdefault(slot, []).append(change)

    def _probe(self, slot: int, pause_s: float = MQTT_RETRY_S) -> None:
        """Repeat the first unsaved end of a slot until it succeeds, and then send the others."""

        def on_replied(failure: Mq9Error | None, _: Result) -> None:
            if failure is None:
                for change in self._unsaved_ends.pop(slot)[1:]:
                    self.steps.run_later("", partial(self.send, change, ignore_result))
            elif not self.broker.is_closed:
                self.broker.hooks.call_later(pause_s, partial(self._probe, slot, longer(pause_s)))

        self.host.brokers.request(slot, self._unsaved_ends[slot][0], on_replied)

    # --- Publications -----------------------------------------------------------------------------

    def report_interrupted(self, found: dict[bytes, bool]) -> None:
        """Add to `interrupted` on all brokers."""
        self.on_interrupted(found)
        self.host.brokers.announce(Update(0, NO_VERSION, NO_VERSION, interrupted=found), None)

    def on_interrupted(self, found: dict[bytes, bool]) -> None:
        self.interrupted.update(found)
        while len(self.interrupted) > _INTERRUPTED_MAX:
            self.interrupted.popitem(last=False)

    def can_keep(self, client: Client) -> bool:
        """Whether the queue of this client takes retained and shared messages."""
        return client.account.name not in self.broker.accounts.full

    def wants(self, subject: bytes) -> bool:
        """Whether a session needs a copy of a message with this subject.

        This method and the next three make the sessions a `Sink` of the publisher.
        """
        return self.directory.match(subject) is not None

    def take(self, client: Client, message: Message) -> bool:
        return self.take_burst(client, [message])

    def take_burst(self, client: Client, burst: list[Message]) -> bool:
        if not self.wants(burst[0].subject):
            return False
        count = 0
        for qos, messages in itertools.groupby(burst, _qos_in):
            if qos:
                publication = Publication(client, list(messages), qos, b"", ignore_result)
                count += self.copies.add(publication)
        return count > 0

    def store(
        self, client: Client, message: Message, terms: PublishOptions, done: Done | None
    ) -> None:
        if not isinstance(terms, DeviceTerms):
            terms = DeviceTerms(once_id=terms.once_id, qos=_qos_in(message))
        if terms.qos and not is_only_live(message.reply, message.header):
            publication = Publication(
                client, (message,), terms.qos, terms.sender, done or ignore_result, terms.once_id
            )
            self.copies.add(publication, terms.groups)
        elif done is not None:
            done(None)

    def _publish_will(self, will: Will, address: bytes, done: Done) -> None:
        publish_will(self.broker, will.packet, will.author, will.actor, address, done)


def _qos_in(message: Message) -> int:
    """Return the QoS of the copies of a message, or 0 if it has no copies."""
    if is_only_live(message.reply, message.header):
        return 0
    qos, _ = flags_in(message.header)
    return qos


def _on_checked(sessions: list[ConnectedSession], _: Mq9Error | None, result: Result) -> None:
    lost = set(result.lost)
    for session in sessions:
        if session.holder.number in lost:
            session.lose(Reason.SESSION_TAKEN_OVER)
