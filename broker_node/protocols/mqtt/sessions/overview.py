"""What operators see of a persistent session.

This is the field `mqtt` in MAILBOX.LS and MAILBOX.INFO of its queue. It contains no payload and no
owner token.
"""

from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final

from broker_node.core import TIERS, Mailbox, Table, tier_range, unpack_message
from broker_node.protocols.mqtt.mailbox_topics import without_token
from broker_node.protocols.mqtt.sessions.session_queue import parts_of
from broker_node.protocols.mqtt.sessions.session_rows import MqttSessionState
from broker_node.protocols.mqtt.wire.packets import Filter
from broker_node.protocols.mqtt.wire.topics import to_topic
from mq9.common.base.clock import Clock, shown_ms
from mq9.protocol.priority import NAMES

# A reply shows so many filters and messages. With the longest topics, they need 140 kB.
_FILTERS_MAX: Final = 50
_MESSAGES_MAX: Final = 20
_READ_BYTES: Final = 1024 * 1024  # of each tier


def summary_of(
    state: MqttSessionState, filters: Mapping[str, Filter], clock: Clock
) -> dict[str, Any]:
    """Return the fields of a session in a list. Times are seconds since 1970."""
    holder = state.holder
    expires_at = 0
    if holder is None:
        expires_at = shown_ms(clock, state.left_ms) // 1000 + state.expiry_s
    return {
        "client_id": state.client_id,
        "user": state.user,
        "connected": holder is not None,
        "broker": "" if holder is None else holder.node,
        "expires_at": expires_at,
        "filter_count": len(filters),
    }


def details_of(queue: Mailbox, filters: Mapping[str, Filter], clock: Clock) -> dict[str, Any]:
    """Return the first filters of a session, and the messages that its client gets next."""
    shown = [
        {"filter": without_token(pattern), "qos": wanted.qos}
        for pattern, wanted in islice(filters.items(), _FILTERS_MAX)
    ]
    return {"filters": shown, "next": list(islice(_messages(queue, clock), _MESSAGES_MAX))}


def _messages(queue: Mailbox, clock: Clock) -> Iterator[dict[str, Any]]:
    """Yield a description of the next messages of a queue, in the order of delivery."""
    group = queue.groups.get(queue.name)
    floors = (0,) * TIERS if group is None else group.floors
    for tier, floor in enumerate(floors):
        start, stop = tier_range(queue.id, tier, floor, queue.visible_id)
        for row in queue.backend.store.scan(Table.MESSAGE, start, stop, _MESSAGES_MAX, _READ_BYTES):
            message = unpack_message(*row)
            has_expired = 0 < message.expires_ms <= clock.wall_ms()
            if not has_expired:
                _, subject, _, _ = parts_of(message.header)
                yield {
                    "topic": to_topic(subject) or subject.decode(errors="replace"),
                    "priority": NAMES[tier],
                    "bytes": len(message.payload),
                    "created_at": shown_ms(clock, message.create_ms) // 1000,
                }
