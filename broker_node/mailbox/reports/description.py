"""The JSON fields that describe a mailbox to clients and operators."""

from typing import Any, Final

import msgspec

from broker_node.mailbox.model import DeliveryPause, Mailbox
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.storage.layout import TIERS
from mq9.common.base.clock import Clock, shown_ms
from mq9.common.config.limits import GROUP_LAG_COUNT_MAX
from mq9.protocol.address import HIDDEN

_MAILBOX_ROWS: Final = 10  # Loading a mailbox takes as long as reading this many messages.
_KEYS_PER_ROW: Final = 10  # Reading this many keys takes as long as reading one message.


def describe(
    mailbox: Mailbox, groups: GroupStore, clock: Clock, *, for_owner: bool
) -> dict[str, Any]:
    """Return all fields of a mailbox, as INFO, LS and the monitor show them.

    Only the owner may see private addresses.
    """
    definition = mailbox.definition
    may_see_address = for_owner or definition.public
    dead_letter = definition.dead_letter
    if dead_letter and not for_owner:
        dead_letter = HIDDEN
    return {
        "mail_address": mailbox.name if may_see_address else HIDDEN,
        "ttl": definition.ttl_s,
        "expires_at": shown_ms(clock, definition.expires_ms) // 1000,
        "created_at": shown_ms(clock, definition.created_ms) // 1000,
        "desc": definition.desc,
        "agent": definition.agent if may_see_address else "",
        "public": definition.public,
        "storage": definition.storage,
        "max_deliver": definition.max_deliver,
        "ack_wait": definition.ack_wait_ms / 1000,
        "retry_delay": [each / 1000 for each in definition.retry_delay_ms],
        "attempt_timeout": definition.attempt_timeout_ms / 1000,
        "key_limit": definition.key_limit,
        **({"hold_key": True} if definition.hold_key else {}),
        "rate_limit": definition.rate_limit,
        "overtake_limit": definition.overtake_limit,
        **pause_fields(definition.current_pause(clock), clock),
        "retention": mailbox.shown_retention,
        "task_keep": definition.task_keep_s,
        "group_keep": definition.group_keep_s,
        "dead_letter": dead_letter,
        "messages": mailbox.messages,
        "delayed": mailbox.delayed,
        "bytes": mailbox.size_bytes,
        "last_msg_id": mailbox.visible_id,
        "removed_msg_id": definition.removed_id,
        "groups": msgspec.to_builtins(groups.summaries(mailbox)),
    }


def pause_fields(pause: DeliveryPause | None, clock: Clock) -> dict[str, Any]:
    """Return the field `delivery_pause`, if there is a pause."""
    if pause is None:
        return {}
    return {
        "delivery_pause": {
            "since_ms": shown_ms(clock, pause.since_ms),
            "until_ms": shown_ms(clock, pause.until_ms),
            "reason": pause.reason,
        }
    }


def describing_rows(mailbox: Mailbox) -> int:
    """Estimate how many rows `describe` reads, for a scan that calls it."""
    return (
        _MAILBOX_ROWS
        + len(mailbox.groups) * TIERS
        + min(mailbox.messages, GROUP_LAG_COUNT_MAX) // _KEYS_PER_ROW
    )


def summarize(mailbox: Mailbox) -> dict[str, Any]:
    """Return the fields that the public directory shows."""
    definition = mailbox.definition
    return {"mail_address": mailbox.name, "ttl": definition.ttl_s, "desc": definition.desc}
