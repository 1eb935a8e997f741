"""The JSON fields that describe a mailbox to clients and operators."""

from __future__ import annotations

from typing import Any, Final

import msgspec

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.group_store import GroupStore
from broker_node.storage.layout import TIERS
from mq9.clock import Clock, shown_ms
from mq9.limits import GROUP_LAG_COUNT_MAX
from mq9.protocol.address import HIDDEN

_MAILBOX_ROWS: Final = 10  # a mailbox that is not in memory takes as long as this many messages
_KEYS_PER_ROW: Final = 10  # a key is read this much faster than a message


def describe(
    mailbox: Mailbox, groups: GroupStore, clock: Clock, *, for_owner: bool
) -> dict[str, Any]:
    """All fields of a mailbox, as INFO, LS and the monitor show them. Only the owner may see private addresses."""
    definition = mailbox.definition
    return {
        "mail_address": mailbox.name if for_owner or definition.public else HIDDEN,
        "ttl": definition.ttl_s,
        "expires_at": shown_ms(clock, definition.expires_ms) // 1000,
        "created_at": shown_ms(clock, definition.created_ms) // 1000,
        "desc": definition.desc,
        "agent": definition.agent if for_owner or definition.public else "",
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
        "retention": mailbox.shown_retention,
        "task_keep": definition.task_keep_s,
        "group_keep": definition.group_keep_s,
        "dead_letter": definition.dead_letter if for_owner else definition.dead_letter and HIDDEN,
        "messages": mailbox.messages,
        "delayed": mailbox.delayed,
        "bytes": mailbox.size_bytes,
        "last_msg_id": mailbox.visible_id,
        "removed_msg_id": definition.removed_id,
        "groups": [msgspec.structs.asdict(group) for group in groups.summaries(mailbox)],
    }


def describing_rows(mailbox: Mailbox) -> int:
    """About how many rows `describe` reads, for a scan that calls it."""
    return (
        _MAILBOX_ROWS
        + len(mailbox.groups) * TIERS
        + min(mailbox.messages, GROUP_LAG_COUNT_MAX) // _KEYS_PER_ROW
    )


def summarize(mailbox: Mailbox) -> dict[str, Any]:
    """The fields that the public directory sends."""
    definition = mailbox.definition
    return {"mail_address": mailbox.name, "ttl": definition.ttl_s, "desc": definition.desc}
