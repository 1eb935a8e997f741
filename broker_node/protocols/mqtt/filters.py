"""Handles SUBSCRIBE and UNSUBSCRIBE of one client.

A packet can have thousands of filters, so they are processed in portions. A SUBSCRIBE takes these
steps, the first three for each portion:

1. `_check` each filter. One for ordinary topics is subscribed at once (subscriptions.py). For a
   mailbox, its leader is asked (feeds.py).
2. Store the accepted filters in the session.
3. Undo step 1 for the filters that were refused.
4. Send the SUBACK.
5. `_begin` to deliver retained messages and those of mailboxes.
"""

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from broker_node.protocols.mqtt.interfaces import ClientLink, Feeds, Session
from broker_node.protocols.mqtt.mailbox_topics import is_mailbox_topic
from broker_node.protocols.mqtt.pacing import MqttSteps, portions
from broker_node.protocols.mqtt.receipts import reason_of
from broker_node.protocols.mqtt.subscriptions import NO_CAPACITY, Subscriptions
from broker_node.protocols.mqtt.wire.packets import (
    Filter,
    MqttError,
    Properties,
    Reason,
    SubAck,
    Subscribe,
    UnsubAck,
    Unsubscribe,
)
from broker_node.protocols.mqtt.wire.topics import SHARE_PREFIX, split_share, to_subjects
from mq9.common.config.limits import MQTT_FILTER_LEVELS_MAX, MQTT_FILTERS_MAX
from mq9.errors import CapacityError, Mq9Error, RequestError
from mq9.protocol.address import hide_owner_tokens

if TYPE_CHECKING:
    from broker_node.core import Broker

log = logging.getLogger("mq9.mqtt")

_WARNINGS_MAX: Final = 5  # about the filters of one connection
# Values of `Filter.retain_handling`.
_RETAINED_ALWAYS: Final = 0
_RETAINED_IF_NEW: Final = 1


def _levels(pattern: str) -> int:
    return pattern.count("/") + 1


def _wants_retained(wanted: Filter, *, is_new: bool) -> bool:
    """Whether a filter gets the retained messages. A shared subscription never does."""
    if wanted.pattern.startswith(SHARE_PREFIX):
        return False
    if wanted.retain_handling == _RETAINED_IF_NEW:
        return is_new
    return wanted.retain_handling == _RETAINED_ALWAYS


@dataclass(slots=True)
class _Change:
    """One SUBSCRIBE until its SUBACK. Its portions are checked and stored one after the other."""

    packet: Subscribe
    results: list[int]  # for each filter: its granted QoS, or a `Reason`
    portions: Iterator[list[tuple[int, Filter]]]  # with their positions
    stored: list[Filter] = field(default_factory=list)  # of earlier portions
    accepted: dict[int, Filter] = field(default_factory=dict)  # of this portion, by position
    new: set[str] = field(default_factory=set)  # the patterns that the client did not have
    # the patterns that must be as before if they are refused
    checked: set[str] = field(default_factory=set)
    checks: int = 1  # that have not ended: one for each mailbox, and one for the portion itself
    text: str | None = None  # of the first refusal
    refused: str = ""  # its pattern

    def accept(self, position: int, wanted: Filter) -> None:
        self.accepted[position] = wanted
        self.results[position] = wanted.qos

    def refuse(self, position: int, reason: Reason, text: str) -> None:
        self.results[position] = reason
        self.accepted.pop(position, None)
        if self.text is None:
            self.text = text
            self.refused = self.packet.filters[position].pattern


class Filters:
    """All filters of one client.

    While they change, the link is paused, so that later packets see the change. `_levels` is the
    sum of the levels in `_counted`.
    """

    __slots__ = (
        "_broker",
        "_counted",
        "_feeds",
        "_is_closed",
        "_levels",
        "_link",
        "_session",
        "_steps",
        "_subscriptions",
        "_warnings",
    )

    def __init__(
        self,
        broker: Broker,
        link: ClientLink,
        session: Session,
        subscriptions: Subscriptions,
        feeds: Feeds,
    ) -> None:
        self._broker = broker
        self._link = link
        self._session = session
        self._subscriptions = subscriptions
        self._feeds = feeds
        self._steps = broker.parts[MqttSteps]
        self._counted: set[str] = set()  # the patterns that count for the limits
        self._levels = self._warnings = 0
        self._is_closed = False

    def start(self) -> None:
        """Restore the filters of the session, after the CONNACK."""
        self._link.pause()
        mailboxes: list[Filter] = []
        parts = portions(list(self._session.filters.values()), lambda wanted: wanted.pattern)
        self._steps.each(
            self._account,
            parts,
            partial(self._restore, mailboxes),
            partial(self._on_restored, mailboxes),
        )

    @property
    def _account(self) -> str:
        return self._link.caller.account.name

    def _restore(self, mailboxes: list[Filter], wanted: Filter) -> None:
        self._count(wanted.pattern)
        if is_mailbox_topic(wanted.pattern):
            mailboxes.append(wanted)
        elif not self._is_closed:
            self._subscriptions.restore(wanted)

    def _on_restored(self, mailboxes: list[Filter]) -> None:
        if not self._is_closed:
            self._feeds.start(mailboxes)
        self._link.resume()

    def on_capacity(self) -> None:
        """Continue with stored messages, which can be urgent, and then with retained ones."""
        self._feeds.on_capacity()
        self._subscriptions.retained.proceed()

    def on_access_changed(self) -> None:
        self._subscriptions.on_access_changed()
        self._feeds.on_access_changed()

    def close(self, then: Callable[[], None]) -> None:
        """Send the last ACKs, and call `then` when all subscriptions have ended."""
        self._is_closed = True
        self._feeds.close()
        self._subscriptions.close(then)

    def _count(self, pattern: str) -> None:
        self._counted.add(pattern)
        self._levels += _levels(pattern)

    def _remove(self, pattern: str) -> None:
        self._counted.remove(pattern)
        self._levels -= _levels(pattern)
        if is_mailbox_topic(pattern):
            self._feeds.remove(pattern)
        else:
            self._subscriptions.remove(pattern)

    # --- SUBSCRIBE --------------------------------------------------------------------------------

    def subscribe(self, packet: Subscribe) -> None:
        """Handle a SUBSCRIBE, and pause the link meanwhile. Raises MqttError."""
        if any(
            wanted.no_local and wanted.pattern.startswith(SHARE_PREFIX) for wanted in packet.filters
        ):
            raise MqttError(
                Reason.PROTOCOL_ERROR, "a shared subscription cannot have the option No Local"
            )
        parts = portions(enumerate(packet.filters), lambda item: item[1].pattern)
        self._link.pause()
        self._subscribe(_Change(packet, [0] * len(packet.filters), parts), next(parts, []))

    def _subscribe(self, change: _Change, portion: list[tuple[int, Filter]]) -> None:
        change.accepted = {}
        change.checked = set()
        change.checks = 1  # A mailbox that replies at once must not complete the portion.
        for position, wanted in portion:
            if self._is_closed:
                return
            try:
                self._check(change, position, wanted)
            except MqttError as refusal:
                reason = refusal.reason
                if reason is Reason.TOPIC_NAME_INVALID:  # A group's name is checked like a topic.
                    reason = Reason.TOPIC_FILTER_INVALID
                change.refuse(position, reason, str(refusal))
        self._broker.core.announce()
        self._on_checked(change, 0, None)  # This ends the check of the portion itself.

    def _check(self, change: _Change, position: int, wanted: Filter) -> None:
        """Accept a filter, or raise MqttError. The leader of a mailbox can still refuse it."""
        if self._subscriptions.has(wanted):  # Most clients repeat their filters on each connection.
            change.accept(position, wanted)
            return
        _, unshared = split_share(wanted.pattern)
        subject = to_subjects(unshared)[0]  # This also checks the syntax.
        if is_mailbox_topic(wanted.pattern):
            self._reserve(change, wanted.pattern)
            granted = msgspec.structs.replace(wanted, qos=min(wanted.qos, 1))
            change.accept(position, granted)
            change.checks += 1
            self._feeds.check(granted, partial(self._on_checked, change, position))
            return

        subs = self._subscriptions.permitted(wanted)
        if not subs:
            self._link.on_violation("SUB", subject)
            user = self._link.user or "the client"
            raise MqttError(Reason.NOT_AUTHORIZED, f"{user} may not subscribe {subject.decode()}")
        self._reserve(change, wanted.pattern)
        if not self._subscriptions.add(wanted, subs):
            raise MqttError(Reason.QUOTA_EXCEEDED, NO_CAPACITY)
        change.accept(position, wanted)

    def _reserve(self, change: _Change, pattern: str) -> None:
        """Count a filter for the limits, and note it for an undo. Raises MqttError at a limit."""
        if pattern not in self._counted:
            levels = self._levels + _levels(pattern)
            if len(self._counted) >= MQTT_FILTERS_MAX or levels > MQTT_FILTER_LEVELS_MAX:
                raise MqttError(Reason.QUOTA_EXCEEDED, NO_CAPACITY)
            self._count(pattern)
            change.new.add(pattern)
        change.checked.add(pattern)

    def _on_checked(self, change: _Change, position: int, failure: Mq9Error | None) -> None:
        """End one check. After the last one, store the accepted filters of the portion.

        `position` names the filter that `failure` refuses, and is unused without a failure.
        """
        if failure is not None:
            self._refuse(change, [position], failure)
        change.checks -= 1
        if change.checks or self._is_closed:
            return
        if change.accepted:
            self._session.subscribe(
                list(change.accepted.values()), partial(self._on_subscribed, change)
            )
        else:
            self._on_subscribed(change, None)

    def _refuse(self, change: _Change, positions: list[int], failure: Mq9Error) -> None:
        """Refuse the filters at these positions.

        If the failure is temporary, also close the connection: clients do not repeat a refused
        filter, but they subscribe again on a new connection.
        """
        if not isinstance(failure, RequestError | CapacityError):
            self._link.close(Reason.SERVER_BUSY, failure.text)
        for position in positions:
            change.refuse(position, reason_of(failure, Reason.TOPIC_FILTER_INVALID), failure.text)

    def _on_subscribed(self, change: _Change, failure: Mq9Error | None) -> None:
        """Undo the refused filters of a portion, and continue with the next portion."""
        if failure is not None:
            self._refuse(change, list(change.accepted), failure)
        if self._is_closed:
            return
        accepted = {wanted.pattern for wanted in change.accepted.values()}
        for pattern in change.checked - accepted:
            if pattern not in self._session.filters:
                self._remove(pattern)
            elif not is_mailbox_topic(pattern):
                self._subscriptions.restore(self._session.filters[pattern])
        change.stored += change.accepted.values()
        if portion := next(change.portions, None):
            self._steps.run_later(self._account, partial(self._subscribe, change, portion))
        else:
            self._confirm(change)

    def _confirm(self, change: _Change) -> None:
        self._link.send(
            SubAck(change.packet.packet_id, change.results, Properties(reason_text=change.text))
        )
        if change.text is not None and self._warnings < _WARNINGS_MAX:
            self._warn(change)
        parts = portions(change.stored, lambda wanted: wanted.pattern)
        self._steps.each(self._account, parts, partial(self._begin, change.new), self._on_begun)

    def _warn(self, change: _Change) -> None:
        """Log refused filters, because many clients ignore the codes of a SUBACK.

        The address of a mailbox is left out: it can be a secret, and the audit log has it.
        """
        self._warnings += 1
        caller = self._link.caller
        if not is_mailbox_topic(change.refused):
            cause = hide_owner_tokens(f"{change.refused[:200]}: {change.text}")
        elif Reason.NOT_AUTHORIZED in change.results:
            cause = "$mq9/...: no grant"
        else:
            cause = "$mq9/...: wrong or missing mailbox, or too many"
        count = len(change.results) - len(change.stored)
        log.warning(
            "refused %d of the filters of the MQTT client %r from %s: %r",
            count,
            caller.name,
            caller.actor.address,
            cause,
        )

    def _begin(self, new: set[str], wanted: Filter) -> None:
        if self._is_closed:
            return
        if is_mailbox_topic(wanted.pattern):
            self._feeds.add(wanted)
        else:
            wants_retained = _wants_retained(wanted, is_new=wanted.pattern in new)
            self._subscriptions.begin(wanted, wants_retained=wants_retained)

    def _on_begun(self) -> None:
        self._subscriptions.retained.proceed()
        self._link.resume()

    # --- UNSUBSCRIBE ------------------------------------------------------------------------------

    def unsubscribe(self, packet: Unsubscribe) -> None:
        """Handle an UNSUBSCRIBE. The session forgets each portion before its deliveries end."""
        known: dict[str, None] = {}
        results: list[int] = [Reason.NO_SUBSCRIPTION_EXISTED] * len(packet.patterns)
        for position, pattern in enumerate(packet.patterns):
            if pattern in self._counted and pattern not in known:
                known[pattern] = None
                results[position] = Reason.SUCCESS
        reply = UnsubAck(packet.packet_id, results)
        if known:
            self._link.pause()
            parts = portions(known)
            self._unsubscribe(next(parts), parts, reply)
        else:
            self._link.send(reply)

    def _unsubscribe(
        self, patterns: list[str], parts: Iterator[list[str]], reply: UnsubAck
    ) -> None:
        self._session.unsubscribe(patterns, partial(self._on_unsubscribed, patterns, parts, reply))

    def _on_unsubscribed(
        self,
        patterns: list[str],
        parts: Iterator[list[str]],
        reply: UnsubAck,
        failure: Mq9Error | None,
    ) -> None:
        if failure is not None:
            self._link.close(Reason.SERVER_BUSY, failure.text)
        if self._is_closed:
            return
        for pattern in patterns:
            self._remove(pattern)
        if portion := next(parts, None):
            self._steps.run_later(self._account, partial(self._unsubscribe, portion, parts, reply))
        else:
            self._link.send(reply)
            self._link.resume()
