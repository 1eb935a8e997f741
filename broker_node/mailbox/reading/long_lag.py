"""Counts the lag of a group beyond GROUP_LAG_COUNT_MAX, interleaved with other scans."""

from collections.abc import Generator
from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.reader import MessageReader, has_tags
from broker_node.mailbox.state.group import Group
from broker_node.storage.interface import Table
from broker_node.storage.layout import TIERS, tier_range, unpack_message_key
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import FETCH_BYTES_MAX
from mq9.errors import NotLoaded

_CHUNK: Final = internal_bound("mailbox.long_lag.chunk", 250)


def count_lag(
    reader: MessageReader, mailbox: Mailbox, group: Group, limit: int
) -> Generator[int | NotLoaded, None, int]:
    """Return the number of unacknowledged messages, or at least `limit` if there are more."""
    lag, last_id = group.unacked_count, mailbox.visible_id
    for tier in range(TIERS):
        after_id = 0
        while lag < limit:
            after_id = group.tiers[tier].unread_after(after_id)
            if after_id >= last_id:
                break
            try:
                rows = _read(
                    reader, mailbox, group, tier_range(mailbox.id, tier, after_id, last_id)
                )
            except NotLoaded as missing:
                yield missing
                continue
            if not rows:
                break
            for key, is_wanted in rows:
                _, _, after_id = unpack_message_key(key)
                lag += is_wanted and not group.has_reached(tier, after_id)
            yield len(rows)
    return lag


def _read(
    reader: MessageReader, mailbox: Mailbox, group: Group, span: tuple[bytes, bytes]
) -> list[tuple[bytes, bool]]:
    """Return the first keys of a range, and whether their messages have the group's fixed tags."""
    if not group.tags:
        return [(key, True) for key in mailbox.store.keys(Table.MESSAGE, *span, _CHUNK)]
    now_ms = reader.mailboxes.clock.wall_ms()
    rows = mailbox.store.scan(Table.MESSAGE, *span, _CHUNK, FETCH_BYTES_MAX)
    messages = ((key, reader.live(mailbox, key, row, now_ms)) for key, row in rows)
    return [(key, each is not None and has_tags(each, group.tags)) for key, each in messages]
