"""Converts replies to the results of calls. A reply with an error raises it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec

from mq9.client.data.message import MailboxInfo, MailboxPage, Receipt
from mq9.client.data.wire import reply_fields


def read_receipt(data: bytes) -> Receipt:
    """The reply to a SEND."""
    return as_receipt(reply_fields(data))


def as_receipt(fields: Mapping[str, Any]) -> Receipt:
    """The same from its fields."""
    duplicate, quarantined = bool(fields.get("duplicate")), bool(fields.get("quarantined"))
    return Receipt(fields["msg_id"], duplicate=duplicate, quarantined=quarantined, delay_id=fields.get("delay_id") or "")


def read_mailbox_page(data: bytes) -> MailboxPage:
    """The reply to MAILBOX.LS."""
    return msgspec.convert(reply_fields(data), MailboxPage)


def read_mailbox_info(data: bytes) -> MailboxInfo:
    """The reply to MAILBOX.INFO."""
    return msgspec.convert(reply_fields(data), MailboxInfo)
