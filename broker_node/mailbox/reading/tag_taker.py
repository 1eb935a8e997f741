"""Selects the messages of one tier for a FETCH with tags, in the order of their ids.

The request continues at the position of its filter (filters.py), and creates deliveries only for
the messages that match. The exception is `key_limit`: the messages of a fair key get their places
in order, whatever their tags, so the group first reaches the earlier messages of the same key.
"""

from collections.abc import Callable
from typing import Final

from broker_node.mailbox.model import Mailbox
from broker_node.mailbox.reading.fair_index import digest_in, id_before, ids_of_key
from broker_node.mailbox.reading.fetch_batch import FetchBatch
from broker_node.mailbox.reading.reader import MessageReader, has_tags
from broker_node.mailbox.reading.snapshots import committed_rows
from broker_node.mailbox.state.delivery import Delivery
from broker_node.mailbox.state.group import Group
from mq9.common.config.bounds import internal_bound
from mq9.common.config.limits import SCAN_ROW_BYTES, UNACKED_PER_GROUP_MAX
from mq9.errors import NotLoaded, StorageError
from mq9.protocol.message import StoredMessage

# The highest number of rows that are read at a time.
_CHUNK: Final = internal_bound("mailbox.tag_taker.chunk", 128)

# These lease a delivery if nothing prevents it: a READY one, or a new one with its message.
Offer = Callable[[Mailbox, Group, Delivery, FetchBatch], object]
OfferNew = Callable[[Mailbox, Group, Delivery, StoredMessage, FetchBatch], None]


class TagTaker:
    """Fills one batch from one tier."""

    def __init__(
        self, reader: MessageReader, mailbox: Mailbox, group: Group, tier: int, batch: FetchBatch
    ) -> None:
        assert batch.position is not None
        self._reader = reader
        self._mailbox = mailbox
        self._group = group
        self._tier = tier
        self._batch = batch
        self._filters = group.ensure_filters()
        self._cursor = batch.position.tiers[tier]

    def take(self, offer: Offer, offer_new: OfferNew) -> None:
        """Offer READY deliveries and matching new messages, until the batch is full."""
        mailbox, batch, cursor = self._mailbox, self._batch, self._cursor
        # The next rows often match. Longer searches read more.
        rows_max = min(batch.capacity, _CHUNK)
        while not batch.is_full:
            ready = self._filters.next_ready(self._tier, cursor)
            until_id = min(ready.msg_id - 1, mailbox.visible_id) if ready else mailbox.visible_id
            cursor.read_id = self._group.tiers[self._tier].unread_after(cursor.read_id)
            if cursor.read_id < until_id and self._has_capacity():
                self._read(until_id, rows_max, offer_new)
                rows_max = min(2 * rows_max, _CHUNK)
            elif ready is not None:
                self._examine(ready, offer)
            else:
                return

    def _has_capacity(self) -> bool:
        return self._group.unacked_count < UNACKED_PER_GROUP_MAX

    def _examine(self, delivery: Delivery, offer: Offer) -> None:
        self._cursor.on_examined(delivery.msg_id)
        try:
            offer(self._mailbox, self._group, delivery, self._batch)
        except StorageError, NotLoaded:
            self._cursor.on_ready(delivery.msg_id)  # The message has not been read.
            raise

    def _read(self, until_id: int, rows_max: int, offer_new: OfferNew) -> None:
        """Read the next rows up to `until_id`, and offer the new messages that match."""
        mailbox, group, batch, cursor = self._mailbox, self._group, self._batch, self._cursor
        rows = committed_rows(mailbox, self._tier, cursor.read_id, until_id, rows_max, batch.budget)
        if not rows:
            cursor.read_id = until_id
        for row_key, row in rows:
            msg_id = int.from_bytes(row_key[-8:])
            message = self._reader.live(mailbox, row_key, row, batch.now_ms)
            if message is None:
                cursor.read_id = self._reader.id_after(row_key, row, cursor.read_id)
            elif not has_tags(message, batch.params.tags) or group.has_reached(self._tier, msg_id):
                cursor.read_id = msg_id
            elif self._take_match(msg_id, message, offer_new):
                continue
            else:
                return
            batch.rows_skipped += 1 + len(row) // SCAN_ROW_BYTES

    def _take_match(self, msg_id: int, message: StoredMessage, offer_new: OfferNew) -> bool:
        """Reach and offer a matching message if it is next. Return whether to read on."""
        batch = self._batch
        if batch.places is not None and self._reach_earlier(digest_in(message.header), msg_id):
            return False
        delivery = self._reach(msg_id)
        self._cursor.read_id = msg_id
        if batch.take_place(delivery, message.header):
            offer_new(self._mailbox, self._group, delivery, message, batch)
        else:
            batch.rows_skipped += 1
        return not batch.is_full and self._has_capacity()

    def _reach_earlier(self, digest: bytes, msg_id: int) -> bool:
        """Make some earlier messages of a fair key READY. Return False if none was left."""
        if not digest:
            return False
        group, tier = self._group, self._tier
        after_id = group.tiers[tier].unread_after(self._filters.reached_id_of_key(tier, digest))
        if ids_of_key(self._mailbox, tier, digest, after_id, 1) in ([], [msg_id]):
            self._filters.on_key_reached(tier, digest, msg_id)
            return False
        following_ids = ids_of_key(self._mailbox, tier, digest, after_id, _CHUNK)
        earlier_ids = [each for each in following_ids if each < msg_id]
        for earlier_id in earlier_ids:
            if not group.has_reached(tier, earlier_id):
                group.skip(self._reach(earlier_id))
            self._filters.on_key_reached(tier, digest, earlier_id)
        self._batch.rows_skipped += len(earlier_ids)
        return bool(earlier_ids)

    def _reach(self, msg_id: int) -> Delivery:
        """Return a new delivery. The group's position moves only if it passes no other message."""
        group, tier = self._group, self._tier
        self._filters.reached += 1
        position = group.tiers[tier].last_delivered_id
        low = id_before(self._mailbox, tier, position, msg_id)
        if low == position:
            return group.track(tier, msg_id)
        return group.track_ahead(tier, low, msg_id)
